/* Preloaded into criu: it leaves the unread bytes of a pseudo-terminal where they are.
 *
 * A terminal can't be peeked at, so criu reads both ends empty and writes the bytes back (criu/tty.c,
 * tty_dump_queued_data). They pass the line discipline twice: the running job gets "\r\r\n", a second echo,
 * and whole lines behind a half-typed one. Here criu finds both ends empty, and its log says what the
 * snapshot lacks (snapshot/files/special/lost_state.py).
 */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include "../base/env.h"

#include <dlfcn.h>
#include <errno.h>
#include <poll.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/syscall.h>
#include <unistd.h>

/* criu asks for 16 KiB. Small reads are frequent, so they skip the terminal check. */
enum { LARGE_READ = 8192, LOG_WARN = 2 };

static void log_unread(int fd)
{
	void (*print)(unsigned level, const char *format, ...);
	struct pollfd ready = { .fd = fd, .events = POLLIN };
	char name[64];
	int unread;

	*(void **)&print = dlsym(RTLD_DEFAULT, "print_on_level");
	if (!print || poll(&ready, 1, 0) != 1 || !(ready.revents & POLLIN))
		return;
	int named = !ptsname_r(fd, name, sizeof(name)) || !ttyname_r(fd, name, sizeof(name));
	/* FIONREAD does not count an end-of-file (drivers/tty/n_tty.c, inq_canon). */
	int only_eof = !ioctl(fd, FIONREAD, &unread) && !unread;
	print(LOG_WARN, "cw_cow: %s in %s\n", only_eof ? "an end-of-file stays" : "unread bytes stay",
	      named ? name : "a terminal");
}

__attribute__((visibility("default"))) ssize_t read(int fd, void *buffer, size_t size)
{
	int saved = errno;

	if (size >= LARGE_READ && cw_active() && isatty(fd)) {
		log_unread(fd);
		errno = EAGAIN;
		return -1;
	}
	errno = saved;
	return syscall(SYS_read, fd, buffer, size);
}

/* A criu built with _FORTIFY_SOURCE=3 calls this. */
__attribute__((visibility("default"))) ssize_t __read_chk(int fd, void *buffer, size_t size, size_t room)
{
	if (size > room)
		abort();
	return read(fd, buffer, size);
}
