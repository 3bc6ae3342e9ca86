/* Keeps the signals of our stop from a job: SIGCONT, and the SIGCHLD of a child that has stopped or continued. */
#ifndef CW_SIGNALS_H
#define CW_SIGNALS_H

#include "../base/tasks.h"
#include "held.h"

/* Put back a signal mask that cw_drop_sigchld() had changed when its caller died. */
void cw_repair_mask(const struct cw_held_process *process, const char *journals);

/* Drop a pending SIGCHLD that reports a stop or a continuation, unless it is the stop of one of `stopped_before`.
 * Call it while the process is still stopped, so that it stays so if we die. */
void cw_drop_sigchld(struct cw_held_process *process, const struct cw_pids *stopped_before, const char *journals);

/* End the process's stop, without a SIGCONT that it could see. Its held threads run once they are released. When
 * this returns, its parent has got the SIGCHLD for that. */
void cw_continue(struct cw_held_process *process);

#endif
