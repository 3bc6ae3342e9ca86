/* Preloaded into the criu that restores a migrating tree: binds a unix socket without touching its path.
 *
 * criu unlinks the path, binds to it, sets its owner and mode, and connects clients to it (criu/sk-unix.c).
 * On a shared file system that would cut off the source, which may still resume. If the owner process has made a
 * folder PATH.cw-arriving, all this happens to PATH.cw-arriving/.cw-socket instead, which the owner process
 * renames once the migration is committed (snapshot/migration/file_changes.py). The socket must still report PATH
 * as its name, so it is bound with that folder as the root directory.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/capability.h>
#include <stddef.h>
#include <stdio.h>
#include <string.h>
#include <sys/fsuid.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

#define EXPORTED __attribute__((visibility("default")))
#define SOCKET	 ".cw-socket"
#define FOLDER	 (O_PATH | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC)

enum { NAME_BYTES = sizeof(struct sockaddr_un) };

/* The owner process's folder for a path, or -1. It must be private, and belong to whom we act as (as_user.c). */
static int open_staging(int at, const char *path)
{
	char name[NAME_BYTES + 16];
	struct stat seen;
	int error = errno;

	if (!path[0] || snprintf(name, sizeof(name), "%s.cw-arriving", path) >= (int)sizeof(name))
		return -1;
	int staging = openat(at, name, FOLDER);
	if (staging >= 0 && (fstat(staging, &seen) || seen.st_uid != (uid_t)setfsuid((uid_t)-1) || seen.st_mode & 077)) {
		close(staging);
		staging = -1;
	}
	errno = error;
	return staging;
}

static int open_staging_of(const struct sockaddr_un *address, socklen_t size, char path[NAME_BYTES])
{
	const size_t head = offsetof(struct sockaddr_un, sun_path);

	if (size <= head || size > sizeof(*address) || address->sun_family != AF_UNIX)
		return -1;
	memcpy(path, address->sun_path, size - head);
	path[size - head] = 0;
	return open_staging(AT_FDCWD, path);
}

static int closing(int fd, long result)
{
	int error = errno;

	if (fd >= 0)
		close(fd);
	errno = error;
	return (int)result;
}

/* Open criu's working directory, or return to `here`. It may be closed to the job's owner. */
static int working_directory(int here)
{
	struct __user_cap_header_struct head = { .version = _LINUX_CAPABILITY_VERSION_3 };
	struct __user_cap_data_struct now[2];

	if (syscall(SYS_capget, &head, now))
		return -1;
	struct __user_cap_data_struct more[2] = { now[0], now[1] };
	more[0].effective |= more[0].permitted & (1u << CAP_DAC_OVERRIDE | 1u << CAP_DAC_READ_SEARCH);
	int result = syscall(SYS_capset, &head, more) ? -1 : here < 0 ? open(".", FOLDER) : fchdir(here);
	if (syscall(SYS_capset, &head, now))
		_exit(1);
	return result;
}

static int bind_in_root(int sock, const struct sockaddr_un *address, socklen_t size, char *path)
{
	for (char *slash = path; (slash = strchr(slash + 1, '/'));) {
		*slash = 0;
		mkdir(path, 0700);
		*slash = '/';
	}
	return syscall(SYS_bind, sock, address, size) ? -1 : rename(path, SOCKET);
}

EXPORTED int bind(int sock, __CONST_SOCKADDR_ARG to, socklen_t size)
{
	char path[NAME_BYTES];
	int staging = open_staging_of(to.__sockaddr_un__, size, path), result = -1;

	if (staging < 0)
		return (int)syscall(SYS_bind, sock, to.__sockaddr__, size);
	int root = open("/", FOLDER), here = working_directory(-1);
	if (root >= 0 && here >= 0 && !fchdir(staging)) {
		if (!chroot("."))
			result = bind_in_root(sock, to.__sockaddr_un__, size, path);
		if (fchdir(root) || chroot(".") || working_directory(here))
			result = -1;
	}
	return closing(staging, closing(root, closing(here, result)));
}

EXPORTED int connect(int sock, __CONST_SOCKADDR_ARG to, socklen_t size)
{
	static const struct sockaddr_un inside = { AF_UNIX, SOCKET };
	char path[NAME_BYTES];
	int staging = open_staging_of(to.__sockaddr_un__, size, path);
	long result = -1;

	if (staging < 0)
		return (int)syscall(SYS_connect, sock, to.__sockaddr__, size);
	int here = working_directory(-1);
	if (here >= 0 && !fchdir(staging)) {
		result = syscall(SYS_connect, sock, &inside, sizeof(inside));
		if (working_directory(here))
			result = -1;
	}
	return closing(staging, closing(here, result));
}

/* Point a call's arguments at the socket if it is in a staging folder. Returns a descriptor to close, or -1. */
static int divert(int *at, const char **path)
{
	int staging = open_staging(*at, *path);

	if (staging >= 0) {
		*at = staging;
		*path = SOCKET;
	}
	return staging;
}

EXPORTED int unlinkat(int at, const char *path, int flags)
{
	int staging = divert(&at, &path);

	return closing(staging, syscall(SYS_unlinkat, at, path, flags));
}

EXPORTED int unlink(const char *path)
{
	return unlinkat(AT_FDCWD, path, 0);
}

EXPORTED int fstatat(int at, const char *path, struct stat *seen, int flags)
{
	int staging = divert(&at, &path);

	return closing(staging, syscall(SYS_newfstatat, at, path, seen, flags));
}

EXPORTED int fstatat64(int at, const char *path, struct stat64 *seen, int flags)
{
	return fstatat(at, path, (struct stat *)seen, flags); /* one layout on 64-bit machines */
}

EXPORTED int fchownat(int at, const char *path, uid_t uid, gid_t gid, int flags)
{
	int staging = divert(&at, &path);

	return closing(staging, syscall(SYS_fchownat, at, path, uid, gid, flags));
}

EXPORTED int fchmodat(int at, const char *path, mode_t mode, int flags)
{
	int (*real)(int, const char *, mode_t, int); /* the system call takes no flags */
	int staging = divert(&at, &path);

	*(void **)&real = dlsym(RTLD_NEXT, "fchmodat");
	return closing(staging, real(at, path, mode, flags));
}
