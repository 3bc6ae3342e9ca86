/* In a user's sandbox, criu makes deleted files and sockets with that user's permissions.
 *
 * The user can mount any folder of the node anywhere. And a tmpfs of the sandbox refuses files of a uid that
 * it doesn't map, such as ours (EOVERFLOW). These are the calls of criu/files-reg.c and criu/sk-unix.c.
 */
#define _GNU_SOURCE
#include "as_user.h"

#include "interpose.h"

#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <stdarg.h>
#include <stdlib.h>
#include <sys/fsuid.h>

enum { UID, GID, GROUPS, MOST = 1024 };
static gid_t id[MOST];
static size_t known;

int cw_as_user(const char *ids)
{
	for (char *end; known < MOST && *ids; ids = end)
		id[known++] = (gid_t)strtoul(ids, &end, 10);
	return known < GROUPS ? -1 : setgroups(known - GROUPS, id + GROUPS);
}

/* An fsuid other than 0 suspends the capabilities over files (capabilities(7)). */
static void act_as(uid_t uid, gid_t gid)
{
	int saved = errno;

	if (known) {
		setfsgid(gid);
		setfsuid(uid);
	}
	errno = saved;
}

/* All take at most five integers or pointers, which both architectures pass in registers. */
#define AS_USER(name)                                                        \
	EXPORTED int cw_##name(long, long, long, long, long) __asm__(#name); \
	int cw_##name(long a, long b, long c, long d, long e)                \
	{                                                                    \
		int (*next)(long, long, long, long, long);                   \
		*(void **)&next = dlsym(RTLD_NEXT, #name);                   \
		act_as(id[UID], id[GID]);                                    \
		int result = next(a, b, c, d, e);                            \
		act_as(0, 0);                                                \
		return result;                                               \
	}

AS_USER(bind)
AS_USER(chmod)
AS_USER(fchmodat)
AS_USER(fchownat)
AS_USER(linkat)
AS_USER(lutimes)
AS_USER(mkdir)
AS_USER(mkdirat)
AS_USER(mknod)
AS_USER(__xmknod)
AS_USER(rename)
AS_USER(rmdir)
AS_USER(symlink)
AS_USER(unlink)
AS_USER(unlinkat)

EXPORTED int open64(const char *path, int flags, ...)
{
	va_list ap;

	if (!(flags & O_CREAT) && (flags & O_TMPFILE) != O_TMPFILE)
		return NEXT(open64)(path, flags);
	va_start(ap, flags);
	act_as(id[UID], id[GID]);
	int fd = NEXT(open64)(path, flags, va_arg(ap, mode_t));
	act_as(0, 0);
	va_end(ap);
	return fd;
}
