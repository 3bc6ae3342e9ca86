/* Preloaded into criu: prevents an extra link to a file that was unlinked but has another name.
 *
 * criu would link it as link_remap.N into the folder of the deleted name and remove that link when the job
 * resumes (criu/files-reg.c, create_link_remap): no restore could find it, two dumps would want the same N,
 * and a criu that is killed leaves it. We skip the link and write its target to CW_COW_LINKS, and the
 * owner process puts the file's remaining name into the images (snapshot/files/special/deleted_links.py).
 */
#define _GNU_SOURCE
#include "../base/env.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static const char LINK_NAME[] = "link_remap.";

/* N in a path that ends with link_remap.N, or NULL. */
static const char *number_in(const char *path)
{
	const char *name = strrchr(path, '/');

	name = name ? name + 1 : path;
	return strncmp(name, LINK_NAME, sizeof(LINK_NAME) - 1) ? NULL : name + sizeof(LINK_NAME) - 1;
}

static int record_link(int notes, int file, const char *number)
{
	struct stat seen;
	char line[160];

	if (fstat(file, &seen))
		return -1;
	int size = snprintf(line, sizeof(line), "link %s %lu %lu %ld %ld%09ld\n", number, (unsigned long)seen.st_dev,
			    (unsigned long)seen.st_ino, (long)seen.st_size, (long)seen.st_mtim.tv_sec, seen.st_mtim.tv_nsec);
	if (size >= (int)sizeof(line)) {
		errno = ENAMETOOLONG;
		return -1;
	}
	ssize_t written = write(notes, line, (size_t)size);
	if (written >= 0 && written < size)
		errno = ENOSPC;
	return written == size ? 0 : -1;
}

__attribute__((visibility("default"))) int linkat(int from, const char *path, int to, const char *name, int flags)
{
	const char *number = flags & AT_EMPTY_PATH ? number_in(name) : NULL;
	int notes = number && cw_active() ? cw_env_fd("CW_COW_LINKS") : -1;

	return notes >= 0 ? record_link(notes, from, number) : (int)syscall(SYS_linkat, from, path, to, name, flags);
}
