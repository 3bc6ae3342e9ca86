/* What differs between x86_64 and aarch64: registers, and the instructions that make a system call. */
#ifndef CW_ARCH_H
#define CW_ARCH_H

#include <elf.h>
#include <linux/audit.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/ptrace.h>
#include <sys/syscall.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <sys/user.h>

/* So many bytes below the stack pointer may be in use. A signal's frame may overwrite the rest at any time. */
#define CW_RED_ZONE 128

/* The first and last of the kernel's restart codes (include/linux/errno.h), and the one that we give to calls. */
#define CW_ERESTARTSYS           512
#define CW_ERESTARTNOHAND        514
#define CW_ERESTART_RESTARTBLOCK 516

#if defined(__x86_64__)

#define CW_PC(r)     ((r).rip)
#define CW_SP(r)     ((r).rsp)
#define CW_RESULT(r) ((r).rax)

/* The ucontext_t of a signal handler that is about to run. */
#define CW_HANDLERS_CONTEXT(r) ((r).rdx)

/* A word of text with the stub of inject.h at its start: syscall; jmp . */
#define CW_STUB(word) (((word) & ~0xffffffffull) | 0xfeeb050full)

/* Sleeps for ever, if it starts with all arguments 0. At most 16 bytes. */
#define CW_PARK_TEXT                                       \
	0xb8, SYS_pause, 0, 0, 0, /* mov eax, SYS_pause */ \
	0x0f, 0x05,               /* syscall */            \
	0xeb, 0xf7                /* jmp to the mov */

/* Both return what ptrace(2) does. */
static inline long cw_get_regs(pid_t tid, struct user_regs_struct *regs)
{
	return ptrace(PTRACE_GETREGS, tid, NULL, regs);
}

static inline long cw_set_regs(pid_t tid, const struct user_regs_struct *regs)
{
	return ptrace(PTRACE_SETREGS, tid, NULL, regs);
}

/* Change `regs` so that the instruction at `pc` makes this call. */
static inline void cw_load_call(struct user_regs_struct *regs, uint64_t pc, long number, const uint64_t arg[6])
{
	regs->rip = pc;
	regs->rax = (unsigned long long)number;
	/* Not in a system call: the kernel must not apply restart rules to rax. */
	regs->orig_rax = (unsigned long long)-1;
	regs->rdi = arg[0];
	regs->rsi = arg[1];
	regs->rdx = arg[2];
	regs->r10 = arg[3];
	regs->r8 = arg[4];
	regs->r9 = arg[5];
}

#define CW_AUDIT_ARCH AUDIT_ARCH_X86_64

/* Make a task that is stopped at the entry of a call make this one instead. Returns 0 if it will. */
static inline long cw_replace_call(pid_t tid, int number, uint64_t first, uint64_t second)
{
	struct user_regs_struct regs;

	if (cw_get_regs(tid, &regs))
		return -1;
	regs.orig_rax = (unsigned long long)number;
	regs.rdi = first;
	regs.rsi = second;
	return cw_set_regs(tid, &regs);
}

/* A call of our own without the C library. Returns the result or a negative errno. */
static inline long cw_enter_kernel(long number, const long a[6])
{
	register long r10 __asm__("r10") = a[3], r8 __asm__("r8") = a[4], r9 __asm__("r9") = a[5];

	__asm__ volatile("syscall"
			 : "+a"(number)
			 : "D"(a[0]), "S"(a[1]), "d"(a[2]), "r"(r10), "r"(r8), "r"(r9)
			 : "rcx", "r11", "memory");
	return number;
}

#elif defined(__aarch64__)

#define CW_PC(r)     ((r).pc)
#define CW_SP(r)     ((r).sp)
#define CW_RESULT(r) ((r).regs[0])

#define CW_HANDLERS_CONTEXT(r) ((r).sp + sizeof(siginfo_t))

#define CW_STUB(word) 0x14000000d4000001ull /* svc #0; b . */

#define CW_PARK_TEXT                                     \
	0x00, 0x00, 0x80, 0xd2, /* mov x0, #0 */         \
	0x28, 0x09, 0x80, 0xd2, /* mov x8, #SYS_ppoll */ \
	0x01, 0x00, 0x00, 0xd4, /* svc #0 */             \
	0xfd, 0xff, 0xff, 0x17  /* b to the first mov */

/* Set in pstate right after an indirect branch: with BTI, all but a landing pad then raises SIGILL. */
#define CW_BRANCH_TYPE (3ull << 10)

static inline long cw_get_regs(pid_t tid, struct user_regs_struct *regs)
{
	return ptrace(PTRACE_GETREGSET, tid, (long)NT_PRSTATUS, &(struct iovec){ regs, sizeof(*regs) });
}

/* The kernel rewinds an interrupted call before a thread stops (arch/arm64/kernel/signal.c, do_signal), so
 * saved registers are never inside one, and restart rules must not be applied to x0.
 * A write to x7 is lost in a system call stop (ptrace.c, report_syscall): our calls never change it. */
static inline long cw_set_regs(pid_t tid, const struct user_regs_struct *regs)
{
	int none = -1;

	if (ptrace(PTRACE_SETREGSET, tid, (long)NT_ARM_SYSTEM_CALL, &(struct iovec){ &none, sizeof(none) }))
		return -1;
	return ptrace(PTRACE_SETREGSET, tid, (long)NT_PRSTATUS, &(struct iovec){ (void *)regs, sizeof(*regs) });
}

static inline void cw_load_call(struct user_regs_struct *regs, uint64_t pc, long number, const uint64_t arg[6])
{
	regs->pc = pc;
	regs->pstate &= ~CW_BRANCH_TYPE;
	regs->regs[8] = (unsigned long long)number;
	for (int i = 0; i < 6; i++)
		regs->regs[i] = arg[i];
}

#define CW_AUDIT_ARCH AUDIT_ARCH_AARCH64

static inline long cw_replace_call(pid_t tid, int number, uint64_t first, uint64_t second)
{
	struct user_regs_struct regs;

	if (cw_get_regs(tid, &regs))
		return -1;
	regs.regs[0] = first;
	regs.regs[1] = second;
	if (cw_set_regs(tid, &regs))
		return -1;
	return ptrace(PTRACE_SETREGSET, tid, (long)NT_ARM_SYSTEM_CALL, &(struct iovec){ &number, sizeof(number) });
}

static inline long cw_enter_kernel(long number, const long a[6])
{
	register long x0 __asm__("x0") = a[0], x1 __asm__("x1") = a[1], x2 __asm__("x2") = a[2];
	register long x3 __asm__("x3") = a[3], x4 __asm__("x4") = a[4], x5 __asm__("x5") = a[5];
	register long x8 __asm__("x8") = number;

	__asm__ volatile("svc #0" : "+r"(x0) : "r"(x1), "r"(x2), "r"(x3), "r"(x4), "r"(x5), "r"(x8) : "memory");
	return x0;
}

#else
#error "cw-snapshot supports x86_64 and aarch64"
#endif

#endif
