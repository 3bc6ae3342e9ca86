#define _GNU_SOURCE
#include "calls.h"

#ifdef __x86_64__

#include "continuation.h"
#include "transfers.h"

#include <errno.h>
#include <linux/futex.h>
#include <sys/ptrace.h>
#include <sys/syscall.h>
#include <time.h>

#define SYSCALL_TEXT  0x050f
#define SYSCALL_BYTES 2
#define CS_64_BIT     0x33
#define X32_CALL      0x40000000

#ifndef SYS_epoll_pwait2
#define SYS_epoll_pwait2 441
#endif

/* A timeout up to this may begin again: the job can't tell that from a longer pause. */
#define SHORT_MS 1000

/* The kernel tells a call of the 32-bit table from others only by the instruction. And after it has set up a handler,
 * orig_rax still names the interrupted call. */
static int is_in_call(pid_t tid, const struct user_regs_struct *regs)
{
	if (regs->orig_rax >= X32_CALL || regs->cs != CS_64_BIT) /* also -1, outside of calls */
		return 0;
	/* Read the word that ends there: the memory after it may be unmapped. */
	errno = 0;
	uint64_t word = (uint64_t)ptrace(PTRACE_PEEKTEXT, tid, regs->rip - sizeof(word), NULL);
	return !errno && word >> 48 == SYSCALL_TEXT;
}

static uint64_t digest_of_arguments(const struct user_regs_struct *regs)
{
	const uint64_t words[] = { regs->rdi, regs->rsi, regs->rdx, regs->r10, regs->r8, regs->r9 };
	uint64_t digest = 0xcbf29ce484222325ull;

	for (size_t i = 0; i < sizeof(words) / sizeof(*words); i++)
		digest = (digest ^ digest >> 29 ^ words[i]) * 0x100000001b3ull;
	return digest;
}

static int is_short(pid_t tid, uint64_t timeout)
{
	struct timespec time;

	if (cw_read_memory(tid, timeout, &time, sizeof(time)))
		return 0;
	return time.tv_sec <= SHORT_MS / 1000 && time.tv_sec * 1000 + time.tv_nsec / 1000000 <= SHORT_MS;
}

/* Whether a call that has failed with EINTR may be entered again. Such a call has had no effect. */
static int may_repeat(pid_t tid, const struct user_regs_struct *regs)
{
	switch (regs->orig_rax) {
	case SYS_close: /* it has closed the descriptor all the same (close(2)) */
	case SYS_ioctl: /* each driver has its own rules */
		return 0;
	/* The kernel forgets how long these have waited. If each take began a long timeout again, a watchdog would
	 * never fire. With EINTR, an event loop works out the rest itself. */
	case SYS_epoll_wait:
	case SYS_epoll_pwait:
		return (int)regs->r10 <= SHORT_MS;
	case SYS_epoll_pwait2:
	case SYS_semtimedop:
		return !regs->r10 || is_short(tid, regs->r10);
	case SYS_rt_sigtimedwait:
		return !regs->rdx || is_short(tid, regs->rdx);
	case SYS_io_getevents:
		return !regs->r8 || is_short(tid, regs->r8);
	}
	return 1;
}

/* Whether a call does the same when it is entered again as when restart_syscall continues it. */
static int needs_no_restart_block(const struct user_regs_struct *regs)
{
	if (regs->orig_rax == SYS_poll)
		return (int)regs->rdx < 0;
	return regs->orig_rax == SYS_futex && (regs->rsi & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET; /* an absolute time */
}

/* A relative wait goes on as restart_syscall, and no register tells any more which call it was. A restore after a
 * later take needs that, so we leave it on the unused part of the stack. It lasts as long as the call does. */
struct origin_mark {
	uint64_t ip, arguments, call;
};

static uint64_t place_of_mark(const struct user_regs_struct *regs)
{
	return regs->rsp - CW_RED_ZONE - sizeof(struct origin_mark);
}

static int32_t origin_of(pid_t tid, const struct user_regs_struct *regs)
{
	struct origin_mark mark;

	if (regs->orig_rax != SYS_restart_syscall)
		return (int32_t)regs->orig_rax;
	if (cw_read_memory(tid, place_of_mark(regs), &mark, sizeof(mark)))
		return -1;
	return mark.ip == regs->rip && mark.arguments == digest_of_arguments(regs) ? (int32_t)mark.call : -1;
}

void cw_call_continue(pid_t tid, struct user_regs_struct *regs)
{
	long long result = (long long)regs->rax;
	int needs_help = result == -EINTR || result == -CW_ERESTART_RESTARTBLOCK || result > 0;

	if (!needs_help || !is_in_call(tid, regs))
		return;
	if (result > 0) {
		cw_transfer_rest(tid, regs);
	} else if (result == -EINTR ? may_repeat(tid, regs) : needs_no_restart_block(regs)) {
		regs->rax = (unsigned long long)-CW_ERESTARTNOHAND;
	} else if (result != -EINTR && regs->orig_rax != SYS_restart_syscall) {
		struct origin_mark mark = { regs->rip, digest_of_arguments(regs), regs->orig_rax };
		cw_write_memory(tid, place_of_mark(regs), &mark, sizeof(mark));
	}
}

int cw_call_describe(pid_t tid, const struct user_regs_struct *regs, struct cw_call_note *note)
{
	long long code = (long long)regs->rax;

	if (code > -CW_ERESTARTSYS || code < -CW_ERESTART_RESTARTBLOCK || !is_in_call(tid, regs))
		return 0;
	*note = (struct cw_call_note){
		.code = (int32_t)code,
		.call = (int32_t)regs->orig_rax,
		.origin = origin_of(tid, regs),
		.ip = regs->rip,
		.sp = regs->rsp,
		.arguments = digest_of_arguments(regs),
	};
	return 1;
}

/* A restored thread has no restart block, and no interface tells the time in the old one. A sleep has written its
 * remaining time, if the program has asked for that. Other waits begin again, since none may end early. */
static void wait_again(pid_t tid, struct user_regs_struct *regs, int32_t origin)
{
	regs->orig_rax = (unsigned long long)origin;
	regs->rax = (unsigned long long)-CW_ERESTARTNOHAND;
	if (origin == SYS_nanosleep && regs->rsi && regs->rsi != regs->rdi && cw_continuation_enter(tid, regs))
		regs->rdi = regs->rsi;
	if (origin == SYS_clock_nanosleep && regs->r10 && regs->r10 != regs->rdx && cw_continuation_enter(tid, regs))
		regs->rdx = regs->r10;
}

int cw_call_put_back(pid_t tid, struct user_regs_struct *regs, const struct cw_call_note *note, int is_restored)
{
	int has_restart_block = note->code == -CW_ERESTART_RESTARTBLOCK;
	/* criu turns a wait with a restart block into EINTR, and moves the other calls back to their start. */
	int is_as_criu_left_it = has_restart_block ? regs->rip == note->ip && (long long)regs->rax == -EINTR :
						     regs->rip == note->ip - SYSCALL_BYTES && regs->rax == (uint64_t)note->call;

	if (regs->rsp != note->sp || !is_as_criu_left_it || digest_of_arguments(regs) != note->arguments)
		return 0;
	if (has_restart_block && is_restored) {
		if (note->origin >= 0)
			wait_again(tid, regs, note->origin);
		else
			regs->orig_rax = (unsigned long long)-1; /* EINTR is all that is left */
		return 1;
	}
	regs->rip = note->ip;
	regs->orig_rax = (unsigned long long)note->call;
	regs->rax = (unsigned long long)note->code;
	return 1;
}

#else

void cw_call_continue(pid_t tid, struct user_regs_struct *regs)
{
	(void)tid, (void)regs;
}

int cw_call_describe(pid_t tid, const struct user_regs_struct *regs, struct cw_call_note *note)
{
	(void)tid, (void)regs, (void)note;
	return 0;
}

int cw_call_put_back(pid_t tid, struct user_regs_struct *regs, const struct cw_call_note *note, int is_restored)
{
	(void)tid, (void)regs, (void)note, (void)is_restored;
	return 0;
}

#endif
