/* Messages to and from the agent and cw-init (docs/internals/standby.md). */
#define _GNU_SOURCE
#include "standby.h"

#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

enum { PROTOCOL = 1 };

void cw_log(const char *format, ...)
{
	char text[MESSAGE];
	va_list ap;

	va_start(ap, format);
	vsnprintf(text, sizeof(text), format, ap);
	va_end(ap);
	fprintf(stderr, "cw-standby: %s\n", text);
}

int cw_send_request(const struct options *o, const char *request, int number)
{
	return cw_send_request_to(o->socket, o, request, number);
}

int cw_send_request_to(const char *socket_path, const struct options *o, const char *request, int number)
{
	struct sockaddr_un address = { .sun_family = AF_UNIX };
	char message[MESSAGE];

	/* By descriptor, because an address holds only 108 bytes. */
	int path = open(socket_path, O_PATH | O_CLOEXEC);
	if (path < 0)
		return -1;
	snprintf(address.sun_path, sizeof(address.sun_path), "/proc/self/fd/%d", path);
	size_t head = (size_t)sprintf(message, "%d %s %d", PROTOCOL, request, number) + 1;
	memcpy(message + head, o->fields, o->size);
	int fd = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
	int failed = fd < 0 || connect(fd, (struct sockaddr *)&address, sizeof(address)) ||
		     send(fd, message, head + o->size, MSG_NOSIGNAL) < 0;
	int error = errno;
	close(path);
	if (failed && fd >= 0)
		close(fd);
	errno = error;
	return failed ? -1 : fd;
}

void cw_send(int fd, const char *word, int number)
{
	char message[32];

	send(fd, message, (size_t)sprintf(message, "%s %d", word, number), MSG_NOSIGNAL | MSG_DONTWAIT);
}

char *cw_receive_quietly(int fd)
{
	static char message[MESSAGE + 1];

	ssize_t size = recv(fd, message, MESSAGE, 0);
	/* A peer that exits with unread messages resets, ahead of what it had sent (af_unix.c). */
	if (size < 0 && errno == ECONNRESET)
		size = recv(fd, message, MESSAGE, 0);
	if (size <= 0)
		return NULL;
	message[size] = '\0';
	return message;
}

char *cw_receive(int fd)
{
	char *message = cw_receive_quietly(fd);

	if (message && !strncmp(message, "note ", 5))
		cw_log("%s", message + 5);
	return message;
}
