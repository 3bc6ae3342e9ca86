#define _GNU_SOURCE
#include "safe_open.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/openat2.h>
#include <stdio.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

int cw_open_linkless(const char *path, int flags)
{
	struct open_how how = {
		.flags = (unsigned)flags,
		.mode = flags & O_CREAT ? 0600 : 0,
		.resolve = RESOLVE_NO_SYMLINKS,
	};

	return (int)syscall(SYS_openat2, AT_FDCWD, path, &how, sizeof(how));
}

int cw_open_log(const char *path)
{
	int fd = cw_open_linkless(path, O_WRONLY | O_CREAT | O_APPEND | O_NONBLOCK | O_NOCTTY | O_CLOEXEC);

	if (fd >= 0 && fcntl(fd, F_SETFL, O_APPEND)) {
		close(fd);
		return -1;
	}
	return fd;
}

int cw_open_again(int given, const char *path)
{
	struct stat wanted, found;
	char same[32];
	int fd = -1;

	/* O_PATH: no device acts before we know what it is. */
	int held = open(path, O_PATH | O_NOFOLLOW);
	if (held < 0)
		return -1;
	snprintf(same, sizeof(same), "/proc/self/fd/%d", held);
	errno = ESTALE;
	if (!fstat(given, &wanted) && !fstat(held, &found) && wanted.st_dev == found.st_dev &&
	    wanted.st_ino == found.st_ino)
		fd = open(same, O_RDONLY | O_NONBLOCK);
	close(held);
	if (fd >= 0 && fcntl(fd, F_SETFL, 0)) {
		close(fd);
		return -1;
	}
	return fd;
}
