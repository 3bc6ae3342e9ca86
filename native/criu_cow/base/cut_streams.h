/* Recognizes a unix socket whose connection a take has cut. */
#ifndef CW_CUT_STREAMS_H
#define CW_CUT_STREAMS_H

#include <errno.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <unistd.h>

/* Such a socket has this send timeout, which it never needs (snapshot/network/unix/peer_images.py). */
enum { CW_CUT_SECONDS = 1000003 };

static inline int cw_is_cut_stream(int fd)
{
	struct timeval timeout;
	socklen_t size = sizeof(timeout);
	int saved = errno;
	int is_cut = !syscall(SYS_getsockopt, fd, SOL_SOCKET, SO_SNDTIMEO, &timeout, &size) &&
		     timeout.tv_sec == CW_CUT_SECONDS;

	errno = saved;
	return is_cut;
}

#endif
