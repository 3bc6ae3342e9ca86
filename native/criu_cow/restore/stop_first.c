/* Preloaded into a restoring criu: a restored process stops before it takes any other signal.
 *
 * criu sends SIGSTOP and detaches. The kernel delivers lower numbers first, so a SIGALRM that came in the pause
 * would get its handler now. That handler would not interrupt the thread's call, since cw-resume has yet to put the
 * call back (resume/calls.h). So we let the first thread begin the stop, with all else blocked. The others join it
 * before they look at any signal (kernel/signal.c, get_signal).
 */
#define _GNU_SOURCE
#include "../base/interpose.h"

#include <errno.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <sys/ptrace.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

static int has_pending_stop(pid_t tid)
{
	struct __ptrace_peeksiginfo_args next = { .flags = PTRACE_PEEKSIGINFO_SHARED, .nr = 1 };
	siginfo_t info;

	for (; syscall(SYS_ptrace, PTRACE_PEEKSIGINFO, tid, &next, &info) == 1; next.off++)
		if (info.si_signo == SIGSTOP)
			return 1;
	return 0;
}

/* Returns the signal that the thread is about to take; 0 at any other stop, and -1 if it has exited. */
static long run_to_next_stop(pid_t tid, long signal)
{
	int status;

	if (syscall(SYS_ptrace, PTRACE_CONT, tid, NULL, signal))
		return -1;
	while (syscall(SYS_wait4, tid, &status, __WALL, NULL) < 0)
		if (errno != EINTR)
			return -1;
	if (!WIFSTOPPED(status))
		return -1;
	return status >> 16 ? 0 : WSTOPSIG(status);
}

static void begin_stop(pid_t tid)
{
	const uint64_t all = ~0ull;
	uint64_t mask;
	long signal = 0;

	if (!has_pending_stop(tid) || syscall(SYS_ptrace, PTRACE_GETSIGMASK, tid, sizeof(mask), &mask) ||
	    syscall(SYS_ptrace, PTRACE_SETSIGMASK, tid, sizeof(all), &all))
		return;
	while (!signal && has_pending_stop(tid))
		signal = run_to_next_stop(tid, 0);
	if (signal > 0)
		run_to_next_stop(tid, signal);
	syscall(SYS_ptrace, PTRACE_SETSIGMASK, tid, sizeof(mask), &mask);
}

EXPORTED long ptrace(enum __ptrace_request request, ...)
{
	va_list arguments;

	va_start(arguments, request);
	pid_t tid = va_arg(arguments, pid_t);
	void *address = va_arg(arguments, void *), *data = va_arg(arguments, void *);
	va_end(arguments);

	if (request == PTRACE_DETACH)
		begin_stop(tid);
	return NEXT(ptrace)(request, tid, address, data);
}
