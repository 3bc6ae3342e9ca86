#define _GNU_SOURCE
#include "mptcp.h"

#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { PROTOCOL_MPTCP = 262 };

/* The first bytes of an option as the kernel has it, or -1. */
static int real_option(int fd, int level, int option, socklen_t size)
{
	int value = 0;

	return syscall(SYS_getsockopt, fd, level, option, &value, &size) ? -1 : value;
}

int cw_passes_for_tcp(int fd)
{
	int saved = errno;
	int passes = real_option(fd, SOL_SOCKET, SO_PROTOCOL, sizeof(int)) == PROTOCOL_MPTCP &&
		     (real_option(fd, SOL_SOCKET, SO_ACCEPTCONN, sizeof(int)) == 1 ||
		      real_option(fd, SOL_TCP, TCP_INFO, 1) == TCP_CLOSE);

	errno = saved;
	return passes;
}

int cw_tcp_default(int fd, int level, int option, void *value, socklen_t *size)
{
	/* Some kernels set this one but do not report it. A guess could open the port to IPv4. */
	if (level == SOL_IPV6 && option == IPV6_V6ONLY) {
		errno = EOPNOTSUPP;
		return -1;
	}
	int tcp = socket(real_option(fd, SOL_SOCKET, SO_DOMAIN, sizeof(int)), SOCK_STREAM | SOCK_CLOEXEC, IPPROTO_TCP);
	if (tcp < 0)
		return -1;
	int result = (int)syscall(SYS_getsockopt, tcp, level, option, value, size), error = errno;
	close(tcp);
	errno = error;
	return result;
}
