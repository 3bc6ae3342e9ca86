/* Lets a thread finish its system call with other arguments, and then return to the program as from that call.
 *
 * A write that has moved 4,096 of 10,000 bytes must go on with the other 5,904, and then return 10,000 with the
 * program's arguments in their registers. No tracer can stay for that: the reader may never read, and the job must
 * not depend on us. So the thread does it itself, in a few instructions that we put into the unused end of a text
 * segment, with a frame on its stack. Both are the job's memory, and so are part of any later snapshot. x86_64 only.
 */
#ifndef CW_CONTINUATION_H
#define CW_CONTINUATION_H

#include "../base/arch.h"

#include <sys/socket.h>

/* Small, since Go guarantees only some hundred bytes below the stack pointer. */
#define CW_MOST_VECTORS 8

/* Room in the frame for arguments that the call gets by their address. */
struct cw_continuation_room {
	struct msghdr message;
	struct iovec vector[CW_MOST_VECTORS];
};

/* Change `regs` so that the thread enters its call again inside the continuation; do nothing if it is there already.
 * The caller may then change rdi, rsi, rdx and r10, and adds to rbx the bytes that are already moved. If a handler
 * runs or the call fails, the program gets that count, as it would have.
 * Returns the address of the room, or 0 if there is no place for the instructions or the frame. */
uint64_t cw_continuation_enter(pid_t tid, struct user_regs_struct *regs);

/* These return 0 if all bytes were copied. They obey the protection of the pages. */
int cw_read_memory(pid_t tid, uint64_t address, void *bytes, size_t count);
int cw_write_memory(pid_t tid, uint64_t address, const void *bytes, size_t count);

#endif
