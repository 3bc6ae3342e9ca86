/* Preloaded into criu: lets it dump the socket on which our NCCL net plugin hears of links and addresses.
 *
 * criu fails on a netlink socket with unread messages (criu/sk-netlink.c, can_dump_netlink_sk), and any
 * container that starts on the node during the pause sends some. We show it that socket as empty. The running
 * job reads the events after the pause; a restored one does not need those of the node that it has left.
 *
 * Other netlink sockets may hold an answer for which the restored job would wait for ever, so they still fail.
 */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include "../base/env.h"
#include "../base/interpose.h"

#include <errno.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <unistd.h>

/* The plugin marks its socket with this SO_SNDTIMEO (native/nccl_net/nics.cc). Jobs outlive releases, so it never
 * changes. */
enum { ONLY_EVENTS_SECONDS = 0x6377 };

static int has_only_events(int fd)
{
	int saved = errno, domain;
	struct timeval mark;
	socklen_t domain_size = sizeof(domain), mark_size = sizeof(mark);
	int found = !syscall(SYS_getsockopt, fd, SOL_SOCKET, SO_DOMAIN, &domain, &domain_size) && domain == AF_NETLINK &&
		    !syscall(SYS_getsockopt, fd, SOL_SOCKET, SO_SNDTIMEO, &mark, &mark_size) &&
		    mark.tv_sec == ONLY_EVENTS_SECONDS;

	errno = saved;
	return found;
}

EXPORTED int poll(struct pollfd *fds, nfds_t count, int timeout)
{
	int ready = NEXT(poll)(fds, count, timeout);

	/* As criu/util.c, fd_has_data, asks. */
	if (ready != 1 || count != 1 || timeout || !cw_active() || !has_only_events(fds->fd))
		return ready;
	fds->revents = 0;
	return 0;
}
