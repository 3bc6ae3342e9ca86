/* Sends or receives many TLS records in one call, for storage/backends/tls_socket.py. */
#include <errno.h>
#include <poll.h>
#include <stddef.h>
#include <stdint.h>
#include <time.h>

#include "export.h"

/* _BLOCK in tls_socket.py: an unfinished SSL_write must be repeated with the same length. */
#define TLS_BLOCK (128 << 10)

/* OpenSSL's SSL_read or SSL_write, from the library that Python has loaded. */
typedef int cw_record_call(void *ssl, void *data, int size);

static int64_t tls_now_ms(void)
{
	struct timespec now;
	clock_gettime(CLOCK_MONOTONIC, &now);
	return (int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

/*
 * Repeats `call` on the non-blocking socket `fd` until `size` bytes are done, and returns how many are.
 *
 * It stops early after `limit_ms`, at a signal, at the end of the stream, and at an error of TLS, which stays
 * in OpenSSL's queue for the caller's next call. The kernel reports an error only once, so that is returned
 * as -errno.
 */
CW_EXPORT ptrdiff_t cw_tls_records(cw_record_call *call, void *ssl, int fd, short event, uint8_t *data, size_t size,
				   int limit_ms)
{
	int64_t end = tls_now_ms() + limit_ms;
	size_t done = 0;
	while (done < size) {
		errno = 0;
		int moved = call(ssl, data + done, size - done > TLS_BLOCK ? TLS_BLOCK : (int)(size - done));
		if (moved > 0) {
			done += (size_t)moved;
			continue;
		}
		if (!errno || errno == EINTR)
			break;
		if (errno != EAGAIN)
			return -errno;
		int64_t left = end - tls_now_ms();
		if (left <= 0 || poll(&(struct pollfd){.fd = fd, .events = event}, 1, (int)left) <= 0)
			break;
	}
	return (ptrdiff_t)done;
}
