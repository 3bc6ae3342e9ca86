/* Inside criu: a Multipath TCP socket without a connection looks like a TCP socket.
 *
 * Go 1.24 and later listen on MPTCP by default, and criu refuses the protocol (criu/sk-inet.c,
 * can_dump_ipproto). A TCP listener serves the same clients, since those that ask for MPTCP fall back
 * (RFC 8684, 3.1), and sock_diag already lists the listening subflow as TCP under the socket's inode.
 * Connections accepted from TCP clients are plain TCP sockets (net/mptcp/protocol.c, mptcp_stream_accept).
 * MPTCP connections have no repair mode: they keep their protocol, and criu refuses them.
 */
#ifndef CW_MPTCP_H
#define CW_MPTCP_H

#include <sys/socket.h>

/* Whether fd is an MPTCP socket that listens or is not connected. Keeps errno. */
int cw_passes_for_tcp(int fd);

/* getsockopt(2) for an option that MPTCP lacks: the value of a new TCP socket of the same family. */
int cw_tcp_default(int fd, int level, int option, void *value, socklen_t *size);

#endif
