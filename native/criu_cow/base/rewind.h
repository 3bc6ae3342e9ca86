/* Restarts interrupted system calls.
 *
 * SIGSTOP alone makes some calls fail with EINTR, though no handler has run (signal(7), "Interruption of
 * system calls by stop signals"): the kernel gives no ERESTART code for them. criu adds to these the calls
 * that continue through restart_syscall (compel/arch/x86/src/lib/infect.c, compel_get_task_regs). We rewind a
 * thread that stopped right after such a call: rip moves back two bytes, and rax gets the call's number. The
 * job then behaves as if the thread had been a little slower and entered the call after the pause, which it
 * must expect at any time. This is safe only if the failed call had no effect, it has no relative timeout,
 * and no handler can run in the thread.
 *
 * On aarch64 nothing is rewound. The kernel has done it for the calls that continue through restart_syscall
 * (arch/arm64/kernel/signal.c, do_signal). In the others EINTR has overwritten the first argument, so they
 * fail as after any SIGSTOP.
 */
#ifndef CW_REWIND_H
#define CW_REWIND_H

#include "journal.h"

#include <stdint.h>
#include <sys/user.h>

/* Whether a thread that was stopped with these registers may restart its call. text: the two bytes before
 * rip, little-endian. */
int cw_may_enter_anew(const struct user_regs_struct *regs, uint16_t text);

/* Whether a signal that may come at any time would run a handler in a thread; masks as in /proc/PID/status.
 * Such a thread gets its EINTR: a program may count on a handler to interrupt a call, and one that runs
 * before the call restarts would not. */
int cw_handler_may_run(uint64_t blocked, uint64_t caught);

/* Rewind the journal's threads, all of them traced by the calling thread and in a ptrace-stop, and note
 * which. One ptrace call changes each thread, which is valid both before and after it. So nothing needs
 * repair if the tracer dies. */
void cw_rewind(struct cw_journal *journal);

#endif
