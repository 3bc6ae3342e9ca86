/* Preloaded into criu: a foreign SIGCONT must not make criu harm the job.
 *
 * criu ends each call that it injects with a breakpoint, and waits for that SIGTRAP. A SIGCONT makes a seized
 * thread report PTRACE_EVENT_STOP, ahead of any pending signal (kernel/signal.c, ptrace_trap_notify and
 * get_signal). criu gives up at such a stop and detaches (compel/src/lib/infect.c, parasite_trap). If the thread
 * had reached the breakpoint by then, the SIGTRAP kills the job. So we let that thread report its SIGTRAP first.
 *
 * While the parasite runs, criu takes any stop for its crash, and exits from its SIGCHLD handler without removing it
 * (criu/parasite-syscall.c, sigchld_handler). So we let the parasite run on.
 */
#define _GNU_SOURCE
#include "../base/interpose.h"

#include <errno.h>
#include <signal.h>
#include <stdint.h>
#include <sys/ptrace.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#define BIT(signal) (1ull << ((signal) - 1))

/* For an injected call, criu blocks every signal but SIGTRAP (the same file, parasite_run). */
static int is_injected(pid_t tid)
{
	uint64_t blocked;

	return !ptrace(PTRACE_GETSIGMASK, tid, (void *)sizeof(blocked), &blocked) &&
	       blocked == ~(BIT(SIGTRAP) | BIT(SIGKILL) | BIT(SIGSTOP));
}

static int has_pending_trap(pid_t tid)
{
	siginfo_t pending;

	for (struct __ptrace_peeksiginfo_args one = { .nr = 1 }; ptrace(PTRACE_PEEKSIGINFO, tid, &one, &pending) == 1; one.off++)
		if (pending.si_signo == SIGTRAP)
			return 1;
	return 0;
}

EXPORTED pid_t wait4(pid_t pid, int *status, int options, struct rusage *usage)
{
	for (;;) {
		pid_t tid = (pid_t)syscall(SYS_wait4, pid, status, options, usage);
		int saved = errno;

		if (tid <= 0 || !status || (options & WNOHANG) || *status >> 16 != PTRACE_EVENT_STOP ||
		    !is_injected(tid) || !has_pending_trap(tid) || ptrace(PTRACE_CONT, tid, NULL, NULL)) {
			errno = saved;
			return tid;
		}
	}
}

/* Only the handler polls, and criu interrupts no thread while that is installed (parasite_fini_seized). */
EXPORTED pid_t waitpid(pid_t pid, int *status, int options)
{
	for (;;) {
		pid_t tid = (pid_t)syscall(SYS_wait4, pid, status, options, NULL);
		int saved = errno;

		if (tid <= 0 || !status || !(options & WNOHANG) || *status >> 16 != PTRACE_EVENT_STOP ||
		    !is_injected(tid) || ptrace(PTRACE_CONT, tid, NULL, NULL)) {
			errno = saved;
			return tid;
		}
	}
}
