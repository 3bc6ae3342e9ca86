/* Preloaded into criu: lets criu 4.1 work on newer kernels.
 *
 * Since Linux 6.16 SO_PASSCRED and SO_PASSSEC exist for unix, netlink and bluetooth sockets only
 * (net/core/sock.c, sk_getsockopt); others return EOPNOTSUPP. criu 4.1 asks every socket for them
 * (criu/sockets.c, dump_socket_opts) and then can't dump a TCP socket at all. We report them as off where
 * they do not exist.
 *
 * No version of criu supports Multipath TCP: see mptcp.h.
 */
#define _GNU_SOURCE
#include "env.h"
#include "mptcp.h"

#include <errno.h>
#include <netinet/in.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

__attribute__((visibility("default"))) int getsockopt(int fd, int level, int option, void *value, socklen_t *size)
{
	int saved = errno;

	if (!syscall(SYS_getsockopt, fd, level, option, value, size)) {
		if (level == SOL_SOCKET && option == SO_PROTOCOL && *size == sizeof(int) && cw_active() && cw_passes_for_tcp(fd))
			*(int *)value = IPPROTO_TCP;
		return 0;
	}
	if (errno == EOPNOTSUPP && level != SOL_SOCKET && cw_active() && cw_passes_for_tcp(fd))
		return cw_tcp_default(fd, level, option, value, size);
	if (errno != EOPNOTSUPP || level != SOL_SOCKET || (option != SO_PASSCRED && option != SO_PASSSEC))
		return -1;
	memset(value, 0, *size);
	errno = saved;
	return 0;
}
