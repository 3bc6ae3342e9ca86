/* Preloaded into criu: rearms an expired, unread periodic timerfd before criu inspects it.
 *
 * The kernel leaves such a timer idle until it is read or queried. It then counts the missed expirations and
 * rearms it on schedule (fs/timerfd.c, timerfd_read and do_timerfd_gettime). Its fdinfo shows it as disarmed
 * until then, and criu would restore it that way: it would never fire again.
 */
#define _GNU_SOURCE
#include "timers.h"

#include <errno.h>
#include <stdio.h>
#include <sys/timerfd.h>

void cw_rearm_timer(const char *path)
{
	struct itimerspec left;
	int fd, saved = errno;

	/* criu/proc_parse.c, parse_fdinfo: it has fetched the descriptor and reads its own fdinfo. Anything
	 * but a timer returns EINVAL. */
	if (sscanf(path, "fdinfo/%d", &fd) == 1)
		timerfd_gettime(fd, &left);
	errno = saved;
}
