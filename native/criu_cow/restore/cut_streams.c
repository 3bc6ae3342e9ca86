/* Preloaded into a restoring criu: a unix connection that the take has cut ends with ECONNRESET.
 *
 * criu makes such a socket as the first end of a pair. The second end gets the same options, and sends the
 * unread data. criu then shuts both down, and closes the second (criu/sk-unix.c, add_fake_queuer). The job
 * would read a clean end of file. But if the second end has an unread byte when it is closed, the job gets
 * its data and then the error (net/unix/af_unix.c, unix_release_sock).
 */
#define _GNU_SOURCE
#include "../base/cut_streams.h"
#include "../base/interpose.h"

#include <stdlib.h>
#include <sys/stat.h>

static ino_t *second_ends;
static size_t pairs;

static ino_t inode_of(int fd)
{
	struct stat seen;

	return syscall(SYS_fstat, fd, &seen) ? 0 : seen.st_ino;
}

EXPORTED int socketpair(int domain, int type, int protocol, int ends[2])
{
	ino_t *larger = realloc(second_ends, (pairs + 1) * sizeof(*larger));

	if (!larger)
		return -1;
	second_ends = larger;
	if (NEXT(socketpair)(domain, type, protocol, ends))
		return -1;
	second_ends[pairs++] = inode_of(ends[1]);
	return 0;
}

static int is_second_end(int fd)
{
	ino_t inode = inode_of(fd);

	for (size_t pair = 0; pair < pairs; pair++)
		if (second_ends[pair] == inode)
			return 1;
	return 0;
}

EXPORTED int shutdown(int fd, int how)
{
	if (how == SHUT_RDWR && cw_is_cut_stream(fd)) {
		if (is_second_end(fd)) /* it must still take the byte */
			return 0;
		if (send(fd, "", 1, MSG_DONTWAIT | MSG_NOSIGNAL) < 0)
			return -1;
	}
	return NEXT(shutdown)(fd, how);
}
