/* Preloaded into every restoring criu: makes it use the user's credentials for paths of that user's sockets and
 * deleted files.
 *
 * These are the calls of criu/files-reg.c and criu/sk-unix.c. The kernel decides about each, so swapping a name
 * meanwhile gains nothing. Without the file `as-user` among the images, nothing is changed. Its fields end with
 * a zero byte (snapshot/files/access/recreated_files.py):
 *
 *     UID GID CAPABILITIES GROUP...
 *     a new folder of root's with a random name, for deleted files that the user can't recreate; or empty
 *     the name of each socket and deleted file, which criu also opens
 *
 * We remove the file `as-user`; if it is still there at post-restore, the restore fails. What the owner can't
 * chown to becomes the owner's. A migration's sockets are set aside and published as the owner, too.
 */
#define _GNU_SOURCE
#include "../base/interpose.h"

#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <linux/capability.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/fsuid.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

static struct {
	int known;
	uid_t uid;
	gid_t gid;
	uint64_t capabilities;
	const char *spare, **names;
	size_t count;
} user;

/* criu has one thread. */
static struct {
	int acting, dumpable, death_signal;
	struct __user_cap_header_struct head;
	struct __user_cap_data_struct rights[2];
} before = { .head.version = _LINUX_CAPABILITY_VERSION_3 };

/* criu names a file from the root folder, with or without the slash. */
static const char *bare(const char *path)
{
	return path + strspn(path, "/");
}

static int by_name(const void *one, const void *other)
{
	return strcmp(bare(*(const char *const *)one), bare(*(const char *const *)other));
}

static int parse(char *text, size_t size)
{
	char *at = text, *end = text + size;
	gid_t *groups = calloc(size, sizeof(*groups));
	size_t count = 0;

	user.uid = (uid_t)strtoul(at, &at, 10);
	user.gid = (gid_t)strtoul(at, &at, 10);
	user.capabilities = strtoull(at, &at, 10);
	while (groups && *at == ' ' && count < size)
		groups[count++] = (gid_t)strtoul(at, &at, 10);
	int failed = !groups || *at || ++at == end || setgroups(count, groups);
	free(groups);
	if (failed || !(user.names = calloc(size, sizeof(*user.names))))
		return -1;
	user.spare = at;
	while ((at += strlen(at) + 1) < end)
		user.names[user.count++] = at;
	qsort(user.names, user.count, sizeof(*user.names), by_name);
	user.known = 1;
	return 0;
}

/* Removing the file tells the owner process that criu obeys it. */
static int read_user_file(int images)
{
	int fd = (int)syscall(SYS_openat, images, "as-user", O_RDONLY | O_CLOEXEC);

	if (fd < 0)
		return errno == ENOENT ? 0 : -1;
	off_t size = lseek(fd, 0, SEEK_END);
	char *text = size > 0 ? malloc((size_t)size) : NULL;
	int whole = text && pread(fd, text, (size_t)size, 0) == size && !text[size - 1];
	close(fd);
	if (whole && !parse(text, (size_t)size))
		return (int)syscall(SYS_unlinkat, images, "as-user", 0);
	free(text);
	errno = EINVAL;
	return -1;
}

/* An empty path means a descriptor, such as that of a memfd. */
static int is_users(const char *path)
{
	if (!user.known || !*path)
		return 0;
	return !*user.spare || strncmp(bare(path), bare(user.spare), strlen(bare(user.spare)));
}

static int ends_with(const char *path, const char *end)
{
	return strlen(path) >= strlen(end) && !strcmp(path + strlen(path) - strlen(end), end);
}

static int is_recreated(const char *path)
{
	return is_users(path) && (ends_with(path, ".ghost") || ends_with(path, ".cr_link") ||
				  bsearch(&path, user.names, user.count, sizeof(*user.names), by_name));
}

/* Returns what end() takes. staged_bind.c, which comes after us, calls us again, and needs chroot(2). */
static int begin(int wanted)
{
	if (!wanted || before.acting)
		return 0;
	before.acting = 1;
	/* A new fsuid resets both (prctl(2)). */
	before.dumpable = prctl(PR_GET_DUMPABLE, 0, 0, 0, 0);
	prctl(PR_GET_PDEATHSIG, &before.death_signal, 0, 0, 0);
	if (syscall(SYS_capget, &before.head, before.rights))
		_exit(1);
	struct __user_cap_data_struct rights[2] = { before.rights[0], before.rights[1] };
	rights[0].effective &= (uint32_t)user.capabilities | 1u << CAP_SYS_CHROOT;
	rights[1].effective &= (uint32_t)(user.capabilities >> 32);
	setfsgid(user.gid);
	setfsuid(user.uid);
	/* These two report no errors. */
	if ((gid_t)setfsgid(user.gid) != user.gid || (uid_t)setfsuid(user.uid) != user.uid ||
	    syscall(SYS_capset, &before.head, rights))
		_exit(1);
	return 1;
}

static int end(int begun, int result)
{
	int saved = errno;

	if (!begun)
		return result;
	setfsuid(geteuid());
	setfsgid(getegid());
	if (syscall(SYS_capset, &before.head, before.rights))
		_exit(1);
	prctl(PR_SET_DUMPABLE, before.dumpable, 0, 0, 0);
	prctl(PR_SET_PDEATHSIG, before.death_signal, 0, 0, 0);
	before.acting = 0;
	errno = saved;
	return result;
}

static int has_path(const struct sockaddr_un *address, socklen_t size)
{
	return user.known && size > offsetof(struct sockaddr_un, sun_path) && address->sun_family == AF_UNIX &&
	       address->sun_path[0];
}

/* criu makes a deleted folder from the top down (criu/util.c, mkdirpat), through folders of root's that exist. */
static int is_above_spare(const char *path)
{
	size_t length = strlen(path);

	return user.known && *path == '/' && !strncmp(path, user.spare, length) && user.spare[length] == '/';
}

/* All take at most five integers or pointers, which both architectures pass in registers. */
#define AS_USER(name, when)                                                       \
	EXPORTED int cw_##name(void *, void *, void *, void *, void *) __asm__(#name); \
	int cw_##name(void *a, void *b, void *c, void *d, void *e)                \
	{                                                                         \
		static int (*next)(void *, void *, void *, void *, void *);       \
		if (!next)                                                        \
			*(void **)&next = dlsym(RTLD_NEXT, #name);                \
		int begun = begin(when);                                          \
		return end(begun, next(a, b, c, d, e));                           \
	}

AS_USER(bind, has_path(b, (socklen_t)(uintptr_t)c))
AS_USER(chdir, is_users(a))
AS_USER(chmod, is_users(a))
AS_USER(connect, has_path(b, (socklen_t)(uintptr_t)c))
AS_USER(fchmodat, is_users(b))
AS_USER(fchownat, is_users(b))
AS_USER(fstatat64, is_recreated(b))
AS_USER(linkat, is_users(b) || is_users(d))
AS_USER(lutimes, is_users(a))
AS_USER(mkdir, is_users(a))
AS_USER(mkdirat, is_users(b) && !is_above_spare(b))
AS_USER(mknod, is_users(a))
AS_USER(__xmknod, is_users(b))
AS_USER(rename, is_users(a) || is_users(b))
AS_USER(rmdir, is_users(a))
AS_USER(symlink, is_users(b))
AS_USER(unlink, is_users(a))
AS_USER(unlinkat, is_users(b))

static int creates(int flags)
{
	return flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE;
}

/* The job may have a file open in a way that its mode forbids now. Its owner can change that for a moment. */
static int open_despite_mode(int at, const char *path, int flags)
{
	struct stat seen;

	if (syscall(SYS_newfstatat, at, path, &seen, 0) || syscall(SYS_fchmodat, at, path, seen.st_mode | 0600)) {
		errno = EACCES;
		return -1;
	}
	int fd = NEXT(openat64)(at, path, flags), saved = errno;
	syscall(SYS_fchmodat, at, path, seen.st_mode);
	errno = saved;
	return fd;
}

EXPORTED int openat64(int at, const char *path, int flags, ...)
{
	va_list ap;

	va_start(ap, flags);
	mode_t mode = creates(flags) ? va_arg(ap, mode_t) : 0;
	va_end(ap);
	/* criu has probed the kernel, and begins with this image (criu/cr-restore.c, cr_restore_tasks). */
	if (!user.known && !strcmp(path, "inventory.img") && read_user_file(at))
		return -1;
	int begun = begin(is_recreated(path)), fd = NEXT(openat64)(at, path, flags, mode);
	return end(begun, begun && fd < 0 && errno == EACCES ? open_despite_mode(at, path, flags) : fd);
}

EXPORTED int open64(const char *path, int flags, ...)
{
	va_list ap;

	va_start(ap, flags);
	mode_t mode = creates(flags) ? va_arg(ap, mode_t) : 0;
	va_end(ap);
	int begun = begin(creates(flags) ? is_users(path) : is_recreated(path));
	return end(begun, NEXT(open64)(path, flags, mode));
}
