/* Makes a stopped thread go on with the system call that the stop has interrupted.
 *
 * The kernel leaves a restart code in such a thread's result register. When the thread runs again, it enters the
 * call again, unless a signal handler runs first (arch/x86/kernel/signal.c, arch_do_signal_or_restart). But:
 *
 * - some calls fail with EINTR, or return the bytes that they have moved so far (signal(7), "Interruption of system
 *   calls by stop signals"). We give them a restart code;
 * - criu replaces the codes (compel/arch/x86/src/lib/infect.c, compel_get_task_regs). We note them, and put them back.
 *
 * On aarch64 nothing is changed. Its kernel keeps the code, and the first argument, where no tracer can reach them
 * (arch/arm64/kernel/signal.c, do_signal).
 */
#ifndef CW_CALLS_H
#define CW_CALLS_H

#include <stdint.h>
#include <sys/types.h>
#include <sys/user.h>

#define CW_CALLS_MAGIC "CWCALL01"

/* The file `calls.img` has the magic, and then one of these for each thread in a call. Little-endian. A restored
 * thread has another tid outside its namespace, so it is known by its stack. */
struct cw_call_note {
	int32_t pid;    /* of its process, in the job's pid namespace */
	int32_t code;   /* the restart code, negative */
	int32_t call;   /* as the kernel has it, which may be restart_syscall */
	int32_t origin; /* the call that the program has made; -1 if that is unknown */
	uint64_t ip, sp;
	uint64_t arguments; /* a digest */
};

_Static_assert(sizeof(struct cw_call_note) == 40, "note layout");

/* These only change `regs`. So a thread goes from one valid state to another when the caller sets them. */

void cw_call_continue(pid_t tid, struct user_regs_struct *regs);

/* Fill in a note, apart from its pid. Returns 0 if the thread is in no call that the kernel would restart. */
int cw_call_describe(pid_t tid, const struct user_regs_struct *regs, struct cw_call_note *note);

/* Undo criu's change. Returns 0 if the note is not this thread's, or if the thread has run since. */
int cw_call_put_back(pid_t tid, struct user_regs_struct *regs, const struct cw_call_note *note, int is_restored);

#endif
