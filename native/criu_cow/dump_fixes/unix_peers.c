/* Preloaded into criu: shows it every unix socket without its other end.
 *
 * criu fails if that end is outside the job, in another network namespace, or changes while sock_diag lists
 * the sockets (criu/sk-unix.c, dump_one_unix_fd). It always accepts a connection that the other end has
 * closed. So we show it only those, and append the kernel's real answer to the file `unix-peers` among the
 * images. After the pause, snapshot/network/unix/peer_images.py connects the ends that are both in the job.
 * Without that file, nothing is changed.
 */
#define _GNU_SOURCE
#include "unix_peers.h"

#include "../base/cut_streams.h"
#include "../base/env.h"
#include "../base/interpose.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/netlink.h>
#include <linux/rtnetlink.h>
#include <linux/sock_diag.h>
#include <linux/unix_diag.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

enum {
	ESTABLISHED = 1,    /* include/net/tcp_states.h */
	BOTH_WAYS = 3,	    /* include/net/sock.h, SHUTDOWN_MASK */
	UNKNOWN = 0x3fff,   /* an attribute that criu skips */
	PEER_NAME = 0x7000, /* the type of our own messages in the file */
};

static int open_notes(void)
{
	int images = cw_env_fd("CW_IMAGES");

	return images < 0 ? -1 : (int)syscall(SYS_openat, images, "unix-peers", O_WRONLY | O_APPEND | O_CLOEXEC);
}

/* Returns 1 if the bytes were appended, 0 if there is no file, and -1 after an error. */
static int note(const void *bytes, size_t size)
{
	int notes = open_notes();

	if (notes < 0)
		return 0;
	int whole = write(notes, bytes, size) == (ssize_t)size;
	syscall(SYS_close, notes);
	return whole ? 1 : -1;
}

static int has_option(int fd, int option, int wanted)
{
	int value;
	socklen_t size = sizeof(value);

	return !syscall(SYS_getsockopt, fd, SOL_SOCKET, option, &value, &size) && value == wanted;
}

static int lists_unix_sockets(int fd, const struct nlmsghdr *head, size_t size)
{
	return size >= NLMSG_LENGTH(sizeof(struct unix_diag_msg)) && has_option(fd, SO_DOMAIN, AF_NETLINK) &&
	       has_option(fd, SO_PROTOCOL, NETLINK_SOCK_DIAG) && head->nlmsg_type == SOCK_DIAG_BY_FAMILY &&
	       ((const struct unix_diag_msg *)NLMSG_DATA(head))->udiag_family == AF_UNIX;
}

static void hide_other_end(struct nlmsghdr *head)
{
	struct unix_diag_msg *socket = NLMSG_DATA(head);
	int connected = socket->udiag_type != SOCK_DGRAM && socket->udiag_state == ESTABLISHED;
	int left = (int)(head->nlmsg_len - NLMSG_LENGTH(sizeof(*socket)));

	for (struct rtattr *one = (struct rtattr *)(socket + 1); RTA_OK(one, left); one = RTA_NEXT(one, left)) {
		if (one->rta_type == UNIX_DIAG_PEER || one->rta_type == UNIX_DIAG_ICONS)
			one->rta_type = UNKNOWN;
		else if (one->rta_type == UNIX_DIAG_SHUTDOWN && connected)
			*(uint8_t *)RTA_DATA(one) = BOTH_WAYS;
	}
}

/* criu peeks until the queue ends (criu/sk-queue.c). The last call would take a pending error from the job. */
static int has_peeked_all(int fd)
{
	int unread;

	return cw_is_cut_stream(fd) && !syscall(SYS_ioctl, fd, FIONREAD, &unread) && has_option(fd, SO_PEEK_OFF, unread);
}

EXPORTED ssize_t recvmsg(int fd, struct msghdr *message, int flags)
{
	if (flags & MSG_PEEK && has_peeked_all(fd))
		return 0;

	ssize_t size = syscall(SYS_recvmsg, fd, message, flags);
	int saved = errno, noted = 0;

	if (size <= 0 || message->msg_iovlen != 1 || message->msg_flags & MSG_TRUNC)
		return size;
	struct nlmsghdr *head = message->msg_iov[0].iov_base;
	if (lists_unix_sockets(fd, head, (size_t)size) && (noted = note(head, (size_t)size)) < 0) {
		errno = ENOSPC;
		return -1;
	}
	for (ssize_t left = size; noted && left > 0 && NLMSG_OK(head, (size_t)left); head = NLMSG_NEXT(head, left))
		if (head->nlmsg_type == SOCK_DIAG_BY_FAMILY)
			hide_other_end(head);
	errno = saved;
	return size;
}

/* sock_diag doesn't show it for a peer in another network namespace, such as a container's /dev/log. */
void cw_note_peer_name(int fd)
{
	struct {
		struct nlmsghdr head;
		uint32_t inode;
		struct sockaddr_storage peer;
	} __attribute__((packed, aligned(4))) record = { .head.nlmsg_type = PEER_NAME };
	char *peer = (char *)&record + offsetof(__typeof__(record), peer);
	socklen_t size = sizeof(record.peer);
	struct stat seen;
	int saved = errno;

	if (!syscall(SYS_getpeername, fd, peer, &size) && record.peer.ss_family == AF_UNIX &&
	    !syscall(SYS_fstat, fd, &seen)) {
		record.inode = (uint32_t)seen.st_ino;
		record.head.nlmsg_len = (uint32_t)(peer - (char *)&record) + size;
		note(&record, NLMSG_ALIGN(record.head.nlmsg_len));
	}
	errno = saved;
}
