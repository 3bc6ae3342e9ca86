/* Preloaded into criu: lets criu 4.1 work on newer kernels.
 *
 * Since Linux 6.16 SO_PASSCRED and SO_PASSSEC exist for unix, netlink and bluetooth sockets only
 * (net/core/sock.c, sk_getsockopt); others return EOPNOTSUPP. criu 4.1 asks every socket for them
 * (criu/sockets.c, dump_socket_opts) and then can't dump a TCP socket at all. We report them as off where
 * they do not exist.
 *
 * No version of criu supports Multipath TCP or SVE: see mptcp.h and base/sve.h.
 */
#define _GNU_SOURCE
#include "../base/env.h"
#include "mptcp.h"
#include "../dump/plugin.h"
#include "../base/sve.h"
#include "unix_peers.h"

#include <errno.h>
#include <netinet/in.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

__attribute__((visibility("default"))) int getsockopt(int fd, int level, int option, void *value, socklen_t *size)
{
	int saved = errno;

	if (level == SOL_SOCKET && option == SO_SNDTIMEO) /* once for each socket that it dumps */
		cw_note_peer_name(fd);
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

#ifdef __aarch64__
enum { MOST_PIDS = 1 << 22 }; /* linux/threads.h, PID_MAX_LIMIT */
static enum __attribute__((packed)) { UNSEEN, SEEN, SAVED } threads[MOST_PIDS];

/* criu reads a thread's registers before it runs anything there (compel/src/lib/infect.c, prepare_thread). */
static int save_sve_once(int images, pid_t tid)
{
	struct user_regs_struct regs;

	threads[tid] = SEEN;
	if (cw_get_regs(tid, &regs))
		return -1;
	/* criu's injected code is no landing pad. The job merely skips the check of one branch. */
	if (regs.pstate & CW_BRANCH_TYPE) {
		regs.pstate &= ~CW_BRANCH_TYPE;
		if (cw_set_regs(tid, &regs))
			return -1;
	}
	if (cw_sve_save(images, tid, &regs))
		return -1;
	threads[tid] = SAVED;
	return 0;
}

__attribute__((visibility("default"))) long ptrace(enum __ptrace_request request, ...)
{
	va_list ap;

	va_start(ap, request);
	struct cw_ptrace call = cw_ptrace_arguments(request, ap);
	va_end(ap);
	int images = cw_env_fd("CW_IMAGES");
	pid_t tid = (pid_t)call.tid;
	if (images < 0 || tid <= 0 || tid >= MOST_PIDS)
		return cw_ptrace_pass_on(call);
	/* Threads that appear after the dump are the shadow maker's. */
	if (request == PTRACE_GETREGSET && threads[tid] == UNSEEN && !cw_dump_accepted() && save_sve_once(images, tid))
		return -1;
	/* criu ignores a failed detach. If it dies, the take fails and the guard repairs the job. */
	if (request == PTRACE_DETACH && threads[tid] == SAVED && cw_sve_load(images, tid, tid) && errno != ESRCH)
		_exit(1);
	return cw_ptrace_pass_on(call);
}
#endif
