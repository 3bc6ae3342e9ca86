/* Runs cw_tls_records with read(2) in pieces in place of OpenSSL. */
#undef NDEBUG
#include <assert.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "../../native/storage/tls_records.c"

static int in_pieces(void *fd, void *data, int size)
{
	return (int)read(*(int *)fd, data, size < 7 ? (size_t)size : 7);
}

int main(void)
{
	int ends[2];
	uint8_t sent[100], *got = malloc(60);
	for (size_t at = 0; at < sizeof sent; at++)
		sent[at] = (uint8_t)at;
	assert(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, ends) == 0);
	assert(write(ends[1], sent, 100) == 100);
	assert(cw_tls_records(in_pieces, ends, ends[0], POLLIN, got, 60, 5) == 60 && !memcmp(got, sent, 60));
	/* The time ends before the buffer is full. */
	assert(cw_tls_records(in_pieces, ends, ends[0], POLLIN, got, 60, 5) == 40 && !memcmp(got, sent + 60, 40));
	assert(write(ends[1], sent, 10) == 10 && close(ends[1]) == 0);
	assert(cw_tls_records(in_pieces, ends, ends[0], POLLIN, got, 60, INT_MAX) == 10);
	assert(close(ends[0]) == 0);
	assert(cw_tls_records(in_pieces, ends, ends[0], POLLIN, got, 60, INT_MAX) == -EBADF);
	free(got);
	return 0;
}
