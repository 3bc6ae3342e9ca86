/* criu probes the kernel at every request unless it finds the results in /run/criu.kdat, and writes that file
 * only to a tmpfs (criu/kerndat.c, kerndat_save_cache). CW_ADOPT_KDAT names a folder on a tmpfs to use if /run
 * is none, so that the probing can be done before the pause. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <linux/magic.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/vfs.h>
#include <unistd.h>

#define EXPORTED __attribute__((visibility("default")))

static const char *redirected(const char *path, char other[PATH_MAX])
{
	if (strcmp(path, "/run/criu.kdat") && strcmp(path, "/run/criu.kdat.tmp"))
		return path;
	struct statfs run;
	if (!statfs("/run", &run) && run.f_type == TMPFS_MAGIC)
		return path;
	const char *folder = getenv("CW_ADOPT_KDAT");
	return folder && snprintf(other, PATH_MAX, "%s%s", folder, strrchr(path, '/')) < PATH_MAX ? other : path;
}

EXPORTED int open64(const char *path, int flags, ...)
{
	static char other[PATH_MAX]; /* some of criu's helpers have tiny stacks */
	mode_t mode = 0;

	if ((flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE) {
		va_list ap;
		va_start(ap, flags);
		mode = va_arg(ap, mode_t);
		va_end(ap);
	}
	return openat64(AT_FDCWD, redirected(path, other), flags, mode);
}

EXPORTED int rename(const char *from, const char *to)
{
	static char other[2][PATH_MAX];

	return renameat(AT_FDCWD, redirected(from, other[0]), AT_FDCWD, redirected(to, other[1]));
}
