/* Both preloaded into and a plugin of a criu that restores a tree into a container.
 *
 * criu starts with the node's files. When it initializes its plugins, it has loaded its libraries, read its
 * configuration and probed the kernel, and has not yet opened a file of the job (criu/cr-restore.c,
 * cr_restore_tasks). There it joins the mounts that cw-init has prepared. From then on it executes nothing.
 */
#define _GNU_SOURCE
#include "../base/fresh_proc.h"
#include "../base/interpose.h"
#include "../dump/plugin.h"

#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <stdarg.h>
#include <stdint.h>
#include <sys/syscall.h>
#include <unistd.h>

static int inside;

static int enter(int stage)
{
	/* criu writes its statistics to its working directory. */
	int work = open(".", O_PATH | O_CLOEXEC), mounts = open("/proc/1/ns/mnt", O_RDONLY | O_CLOEXEC);

	(void)stage;
	inside = 1;
	int failed = work < 0 || mounts < 0 || setns(mounts, CLONE_NEWNS) || fchdir(work);
	close(work);
	close(mounts);
	return -failed;
}

EXPORTED struct cw_plugin CR_PLUGIN_DESC = { .name = "cw_inside", .init = enter, .version = CW_PLUGIN_VERSION };

/* criu/util.c, cr_system. */
EXPORTED int execvp(const char *file, char *const argv[])
{
	errno = EPERM;
	return inside ? -1 : NEXT(execvp)(file, argv);
}

/* libnftables reads /etc and may load NSS modules. criu only wants to delete the lock, which we do ourselves. */
EXPORTED void *nft_ctx_new(uint32_t flags)
{
	return inside ? NULL : NEXT(nft_ctx_new)(flags);
}

/* A root that was pid 1 gets a pid namespace from criu, and the /proc for it from us. criu has just forked
 * it when it makes its own, detached one (criu/cr-restore.c, mount_proc). */
EXPORTED __attribute__((no_sanitize("address"))) long syscall(long number, ...)
{
	static int mounted;
	long a[6];
	va_list ap;

	va_start(ap, number);
	for (int i = 0; i < 6; i++)
		a[i] = va_arg(ap, long);
	va_end(ap);
	if (inside && number == SYS_fsopen && !mounted && getpid() == 1) {
		mounted = 1;
		int self = open("/proc/self", O_PATH | O_CLOEXEC);
		if (self < 0 || cw_fresh_proc(self, 0))
			return -1;
		close(self);
	}
	return NEXT(syscall)(number, a[0], a[1], a[2], a[3], a[4], a[5]);
}
