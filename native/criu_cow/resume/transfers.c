#define _GNU_SOURCE
#include "transfers.h"

#ifdef __x86_64__

#include "continuation.h"

#include <fcntl.h>
#include <limits.h>
#include <linux/major.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/xattr.h>
#include <unistd.h>

#define MOST_BYTES (INT_MAX & ~4095) /* that one call moves (read(2)) */

static const char *descriptor_path(char path[64], pid_t tid, uint64_t fd)
{
	snprintf(path, 64, "/proc/%d/fd/%d", tid, (int)fd);
	return path;
}

/* Asks no file system, since one may hang. The mode is 0 if there is no such descriptor. */
static struct statx file_of(pid_t tid, uint64_t fd)
{
	struct statx file = { 0 };
	char path[64];

	if (syscall(SYS_statx, AT_FDCWD, descriptor_path(path, tid, fd), AT_STATX_DONT_SYNC, STATX_TYPE, &file))
		file.stx_mode = 0;
	return file;
}

/* A short write to a regular file means that the disk is full or a limit is reached. */
static int writes_all(pid_t tid, uint64_t fd)
{
	struct statx file = file_of(tid, fd);
	unsigned major = file.stx_rdev_major;
	int is_terminal = S_ISCHR(file.stx_mode) && (major == TTYAUX_MAJOR || major == UNIX98_PTY_SLAVE_MAJOR);

	return S_ISFIFO(file.stx_mode) || S_ISSOCK(file.stx_mode) || is_terminal;
}

/* /dev/zero, /dev/random and /dev/urandom fill the whole buffer unless a signal comes. */
static int reads_all(pid_t tid, uint64_t fd)
{
	struct statx file = file_of(tid, fd);
	unsigned minor = file.stx_rdev_minor;

	return S_ISCHR(file.stx_mode) && file.stx_rdev_major == MEM_MAJOR && (minor == 5 || minor == 8 || minor == 9);
}

/* On other sockets than streams, MSG_WAITALL ends with a message. */
static int receives_all(pid_t tid, uint64_t fd, uint64_t flags)
{
	char path[64], protocol[32] = "";

	if ((flags & (MSG_WAITALL | MSG_PEEK | MSG_DONTWAIT)) != MSG_WAITALL)
		return 0;
	getxattr(descriptor_path(path, tid, fd), "system.sockprotoname", protocol, sizeof(protocol) - 1);
	return !strncmp(protocol, "TCP", 3) || !strncmp(protocol, "MPTCP", 5) || !strcmp(protocol, "UNIX-STREAM");
}

/* `buffer` and `count` point into `regs`; `buffer` is NULL if the kernel keeps the position. */
static void finish_buffer(pid_t tid, struct user_regs_struct *regs, unsigned long long *buffer, unsigned long long *count)
{
	uint64_t moved = regs->rax, wanted = *count < MOST_BYTES ? *count : MOST_BYTES;

	if (moved >= wanted || !cw_continuation_enter(tid, regs))
		return;
	regs->rbx += moved;
	*count = wanted - moved;
	if (buffer)
		*buffer += moved;
}

/* Copy what is left of a call's vectors after `moved` bytes. Returns their number; 0 for none, or too many. */
static size_t remaining_vectors(pid_t tid, const struct msghdr *message, uint64_t moved, struct iovec *rest)
{
	struct iovec all[IOV_MAX];
	size_t count = 0;

	if (message->msg_iovlen > IOV_MAX ||
	    cw_read_memory(tid, (uint64_t)message->msg_iov, all, message->msg_iovlen * sizeof(*all)))
		return 0;
	for (size_t i = 0; i < message->msg_iovlen; i++) {
		uint64_t skipped = moved < all[i].iov_len ? moved : all[i].iov_len;
		moved -= skipped;
		if (skipped == all[i].iov_len)
			continue;
		if (count == CW_MOST_VECTORS)
			return 0;
		rest[count++] = (struct iovec){ (char *)all[i].iov_base + skipped, all[i].iov_len - skipped };
	}
	return count;
}

/* The second call gets no ancillary data, since the first has sent that. */
static void finish_vectors(pid_t tid, struct user_regs_struct *regs, const struct msghdr *message)
{
	struct cw_continuation_room room = { 0 };
	struct user_regs_struct next = *regs;

	room.message.msg_iovlen = remaining_vectors(tid, message, regs->rax, room.vector);
	uint64_t address = room.message.msg_iovlen ? cw_continuation_enter(tid, &next) : 0;
	room.message.msg_iov = (struct iovec *)(address + offsetof(struct cw_continuation_room, vector));
	if (!address || cw_write_memory(tid, address, &room, sizeof(room)))
		return;
	next.rbx += regs->rax;
	if (regs->orig_rax == SYS_writev) {
		next.rsi = (uint64_t)room.message.msg_iov;
		next.rdx = room.message.msg_iovlen;
	} else {
		next.rsi = address;
	}
	*regs = next;
}

void cw_transfer_rest(pid_t tid, struct user_regs_struct *regs)
{
	struct msghdr message = { .msg_iov = (struct iovec *)regs->rsi, .msg_iovlen = regs->rdx };

	switch (regs->orig_rax) {
	case SYS_write:
	case SYS_sendto:
		if (regs->rax < regs->rdx && writes_all(tid, regs->rdi))
			finish_buffer(tid, regs, &regs->rsi, &regs->rdx);
		break;
	case SYS_read:
		if (regs->rax < regs->rdx && reads_all(tid, regs->rdi))
			finish_buffer(tid, regs, &regs->rsi, &regs->rdx);
		break;
	case SYS_recvfrom:
		if (receives_all(tid, regs->rdi, regs->r10))
			finish_buffer(tid, regs, &regs->rsi, &regs->rdx);
		break;
	case SYS_getrandom:
		finish_buffer(tid, regs, &regs->rdi, &regs->rsi);
		break;
	case SYS_sendfile:
		if (S_ISSOCK(file_of(tid, regs->rdi).stx_mode))
			finish_buffer(tid, regs, NULL, &regs->r10);
		break;
	case SYS_writev:
		if (writes_all(tid, regs->rdi))
			finish_vectors(tid, regs, &message);
		break;
	case SYS_sendmsg:
		if (!cw_read_memory(tid, regs->rsi, &message, sizeof(message)))
			finish_vectors(tid, regs, &message);
		break;
	case SYS_recvmsg: /* ancillary data that comes with the rest would be lost */
		if (receives_all(tid, regs->rdi, regs->rdx) && !cw_read_memory(tid, regs->rsi, &message, sizeof(message)) &&
		    !message.msg_control)
			finish_vectors(tid, regs, &message);
		break;
	}
}

#endif
