/* Preloaded into a criu that dumps a container's tree. CW_OUTSIDE is the pid of the tree's root.
 *
 * criu keeps the node's files, so it can't execute or load anything of the image. It would normally dump the
 * job's mount and user namespaces then. We show them as its own, and answer the two questions that it asks
 * about its own mounts: their table and their root (criu/mount.c, collect_mntinfo and __mntns_get_root_fd).
 */
#define _GNU_SOURCE
#include "../base/interpose.h"

#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static char root[48], mountinfo[48];
static struct {
	const char *name;
	ino64_t ours, theirs;
} spaces[] = { { .name = "ns/mnt" }, { .name = "ns/user" } };
enum { SPACES = sizeof(spaces) / sizeof(*spaces) };

/* criu has finished probing the kernel, for which it needs its real mounts. */
static int dumping;

static ino64_t inode_of(const char *pid, const char *name)
{
	char path[48];
	struct stat64 found;

	snprintf(path, sizeof(path), "/proc/%s/%s", pid, name);
	return stat64(path, &found) ? 0 : found.st_ino;
}

__attribute__((constructor)) static void begin(void)
{
	const char *pid = getenv("CW_OUTSIDE");

	if (!pid)
		return;
	snprintf(root, sizeof(root), "/proc/%s/root/", pid);
	snprintf(mountinfo, sizeof(mountinfo), "/proc/%s/mountinfo", pid);
	for (int i = 0; i < SPACES; i++) {
		spaces[i].ours = inode_of("self", spaces[i].name);
		spaces[i].theirs = inode_of(pid, spaces[i].name);
	}
	unsetenv("CW_OUTSIDE"); /* not for the programs that criu starts */
}

/* criu/namespaces.c, __get_ns_id. */
static int stat_at(int folder, const char *path, struct stat64 *found, int flags)
{
	if (syscall(SYS_newfstatat, folder, path, found, flags))
		return -1;
	for (int i = 0; i < SPACES; i++)
		if (spaces[i].theirs && found->st_ino == spaces[i].ours && !strcmp(path, spaces[i].name)) {
			found->st_ino = spaces[i].theirs;
			dumping = 1;
		}
	return 0;
}

/* By label: before 2.33, glibc's headers define the first as a call of the second. */
EXPORTED int new_stat(int, const char *, struct stat64 *, int) __asm__("fstatat64");
EXPORTED int old_stat(int, int, const char *, struct stat64 *, int) __asm__("__fxstatat64");

int new_stat(int folder, const char *path, struct stat64 *found, int flags)
{
	return stat_at(folder, path, found, flags);
}

int old_stat(int version, int folder, const char *path, struct stat64 *found, int flags)
{
	(void)version;
	return stat_at(folder, path, found, flags);
}

static mode_t mode_of(int flags, va_list ap)
{
	return (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(ap, mode_t) : 0;
}

EXPORTED int open64(const char *path, int flags, ...)
{
	va_list ap;

	va_start(ap, flags);
	mode_t mode = mode_of(flags, ap);
	va_end(ap);
	return NEXT(open64)(dumping && !strcmp(path, "/") ? root : path, flags, mode);
}

EXPORTED int openat64(int folder, const char *path, int flags, ...)
{
	va_list ap;

	va_start(ap, flags);
	mode_t mode = mode_of(flags, ap);
	va_end(ap);
	return NEXT(openat64)(folder, dumping && !strcmp(path, "mountinfo") ? mountinfo : path, flags, mode);
}

/* A criu that sees through this fails, instead of running the image's tar. */
EXPORTED int setns(int fd, int kind)
{
	if (kind & (CLONE_NEWNS | CLONE_NEWUSER)) {
		errno = EPERM;
		return -1;
	}
	return (int)syscall(SYS_setns, fd, kind);
}
