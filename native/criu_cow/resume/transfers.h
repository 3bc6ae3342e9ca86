/* Finishes a read or write that a stop has cut short. Unbuffered Python, for one, ignores the count of a write. */
#ifndef CW_TRANSFERS_H
#define CW_TRANSFERS_H

#include <sys/types.h>
#include <sys/user.h>

/* For a thread whose call has just returned a positive number: if it would have gone on without the stop, change
 * `regs` so that it moves the other bytes too (continuation.h). If the call was short for another reason, such as a
 * descriptor that does not block or a reader that has gone, the second one fails, and the count stays. x86_64 only. */
void cw_transfer_rest(pid_t tid, struct user_regs_struct *regs);

#endif
