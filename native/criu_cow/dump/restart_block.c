/* Preloaded into criu: lets a main thread keep the remaining time of its sleep, poll or futex.
 *
 * The kernel keeps that time in the thread's restart block, and rt_sigreturn empties it (arch/x86/kernel/signal_64.c,
 * restore_sigcontext). criu's parasite runs in the main thread, and ends with that call. criu follows it there with
 * ptrace, and reads its registers at each call (compel/src/lib/infect.c, compel_stop_on_syscall). At rt_sigreturn we
 * set the state that the call would set, and make the kernel skip it. If criu ever does otherwise, the wait ends with
 * EINTR, and tests/root/test_notices.py fails.
 */
#define _GNU_SOURCE
#include "../base/arch.h"

#ifdef __x86_64__

#include "../base/interpose.h"

#include <errno.h>
#include <stdarg.h>
#include <unistd.h>

#define NT_SHADOW_STACK 0x204 /* NT_X86_SHSTK */

/* The main thread that is being dumped, as criu has found it. criu dumps one process after the other. */
static struct {
	pid_t tid;
	struct user_regs_struct regs;
	uint64_t mask;
	size_t extended_bytes;
	unsigned char extended[1 << 15];
} saved;

static void save(pid_t tid, const struct user_regs_struct *regs)
{
	struct iovec extended = { saved.extended, sizeof(saved.extended) };
	uint64_t shadow_stack;

	/* Only rt_sigreturn can take the parasite's entries off a shadow stack. */
	if (!syscall(SYS_ptrace, PTRACE_GETREGSET, tid, NT_SHADOW_STACK, &(struct iovec){ &shadow_stack, 8 }))
		return;
	if (syscall(SYS_ptrace, PTRACE_GETREGSET, tid, NT_X86_XSTATE, &extended) ||
	    syscall(SYS_ptrace, PTRACE_GETSIGMASK, tid, sizeof(saved.mask), &saved.mask))
		return;
	saved.tid = tid;
	saved.regs = *regs;
	saved.extended_bytes = extended.iov_len;
}

/* The general registers come last. Until they are set, rt_sigreturn would still run, also if criu died. */
static void skip_sigreturn(pid_t tid)
{
	struct iovec extended = { saved.extended, saved.extended_bytes };

	saved.tid = 0;
	saved.regs.rax = (unsigned long long)-EINTR; /* as in criu's frame; cw-resume puts the restart code back */
	saved.regs.orig_rax = (unsigned long long)-1;
	if (!syscall(SYS_ptrace, PTRACE_SETREGSET, tid, NT_X86_XSTATE, &extended) &&
	    !syscall(SYS_ptrace, PTRACE_SETSIGMASK, tid, sizeof(saved.mask), &saved.mask))
		syscall(SYS_ptrace, PTRACE_SETREGS, tid, NULL, &saved.regs);
}

static void after_reading_registers(pid_t tid, const struct user_regs_struct *regs)
{
	int is_entering_sigreturn = regs->orig_rax == SYS_rt_sigreturn && (long long)regs->rax == -ENOSYS;
	int has_restart_block = (long long)regs->orig_rax >= 0 && (long long)regs->rax == -CW_ERESTART_RESTARTBLOCK;

	if (tid == saved.tid && is_entering_sigreturn)
		skip_sigreturn(tid);
	else if (tid != saved.tid && has_restart_block && !syscall(SYS_tgkill, tid, tid, 0)) /* a main thread */
		save(tid, regs);
}

EXPORTED long ptrace(enum __ptrace_request request, ...)
{
	va_list arguments;

	va_start(arguments, request);
	pid_t tid = va_arg(arguments, pid_t);
	void *address = va_arg(arguments, void *), *data = va_arg(arguments, void *);
	va_end(arguments);

	long result = NEXT(ptrace)(request, tid, address, data);
	if (request == PTRACE_GETREGSET && !result && (int)(long)address == NT_PRSTATUS) {
		const struct iovec *registers = data;
		int saved_errno = errno;

		if (registers->iov_len == sizeof(struct user_regs_struct))
			after_reading_registers(tid, registers->iov_base);
		errno = saved_errno;
	}
	return result;
}

#endif
