/* Preloaded into the restoring criu: gives the job's orphans (base/orphans.h) back to init.
 *
 * Those that the root forks get CLONE_PARENT. Those of other sessions need nothing: a helper of criu's forks
 * them and exits (criu/pstree.c, prepare_pstree_ids). For the same reason a root that has adopted such
 * processes must be a subreaper from its start; the file `subreaper` among the images asks for that.
 */
#define _GNU_SOURCE
#include "../base/env.h"
#include "../base/interpose.h"
#include "../base/orphans.h"

#include <linux/sched.h>
#include <stdarg.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

/* criu/clone-noasan.c, clone3_with_pid_noasan. */
EXPORTED __attribute__((no_sanitize("address"))) long syscall(long number, ...)
{
	static int in_task;
	long a[6];
	va_list ap;

	va_start(ap, number);
	for (int i = 0; i < 6; i++)
		a[i] = va_arg(ap, long);
	va_end(ap);
	struct clone_args *args = (void *)a[0];
	/* Only the root is forked as criu's sibling. criu's probes of the kernel come before the images. */
	int forks = number == SYS_clone3 && a[1] >= CLONE_ARGS_SIZE_VER1 && args && args->set_tid_size == 1;
	int makes_root = forks && !in_task && args->flags & CLONE_PARENT;
	if (!makes_root && !(forks && in_task))
		return NEXT(syscall)(number, a[0], a[1], a[2], a[3], a[4], a[5]);

	const struct cw_orphans *orphans = cw_orphans(); /* criu reads it: its tasks lack the folder */
	int subreaper = makes_root && !faccessat(cw_env_fd("CW_IMAGES"), "subreaper", F_OK, 0);
	if (in_task && getpid() == orphans->root && cw_pids_has(&orphans->list, *(pid_t *)args->set_tid)) {
		args->flags |= CLONE_PARENT;
		args->exit_signal = 0; /* clone3(2) wants that, and uses the caller's */
	}
	long child = NEXT(syscall)(number, args, a[1]);
	if (!child) {
		in_task = 1;
		if (subreaper && prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0))
			_exit(1);
	}
	return child;
}
