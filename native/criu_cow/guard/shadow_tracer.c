/* cw-keeper: keeps shadows stopped, and makes sure that none outlives its reader.
 *
 *   cw-keeper PID...       pids of shadows in the caller's pid namespace
 *
 * It traces every shadow with PTRACE_O_EXITKILL: no SIGCONT can set a shadow running, and
 * when this process dies the kernel kills them all. When its own reader dies it sees the
 * end of stdin and does the same.
 *
 * stdin, one line each:   drop PID      kill and reap one shadow
 *                         free PID A B  unmap its pages from A to B (hex) soon, if possible; no answer
 *                         end of file   kill and reap all, exit 0
 * stdout, one line each:  kept          every shadow that is alive is traced
 *                         dropped PID   killed on request
 *                         dead PID      died otherwise: its pages can't be trusted
 *
 * Only a process itself can discard its memory. A shadow idles in a loop around one system call, so we
 * let it run to that call's entry and put munmap in its place. Not MADV_DONTNEED: a page that was freed by
 * mistake must fail to be read, and not read as zeros. We never wait for it: its cgroup may be frozen.
 *
 * A killed shadow stops before it exits, and we free its memory there. The OOM killer waits for a victim only
 * while it finds that process, and else kills the next, which is the job. An exiting process can get out of its
 * sight with all memory still charged: when a reader holds that memory (fs/proc/base.c, mem_rw), and on kernels
 * that hide exiting tasks from a cgroup's scan (Linux commit a72f73c4dd9b).
 *
 * `free` serves the shadows of CUDA processes, which hold the only host copy of their GPU memory. Pages that
 * forked processes share, pieces under 256 KiB, other processes' shadows and a migration's shadows stay to
 * the end.
 */
#define _GNU_SOURCE
#include "../base/arch.h"

#include <errno.h>
#include <inttypes.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/signalfd.h>
#include <sys/wait.h>
#include <unistd.h>

/* PTRACE_GET_SYSCALL_INFO and PTRACE_SYSCALL_INFO_ENTRY (Linux 5.3), which glibc 2.28 lacks. */
enum { GET_SYSCALL_INFO = 0x420e, CALL_ENTRY = 1 };
enum { RANGES = 256 };
enum { TRACE_OPTIONS = PTRACE_O_EXITKILL | PTRACE_O_TRACEEXIT };
/* process_mrelease (Linux 5.15) has this number on x86_64 and aarch64. Older headers lack it. */
enum { PROCESS_MRELEASE = 448 };

struct shadow {
	pid_t pid; /* 0 once reaped */
	int dropped;
	int trapped; /* in a stop that we have seen */
	int broken;  /* it can't make calls, and never runs again */
	int ranges;
	struct {
		uint64_t start, end;
	} range[RANGES]; /* to be freed */
};

static struct shadow *shadow;
static int shadows;

static void gone(struct shadow *s)
{
	printf("%s %d\n", s->dropped ? "dropped" : "dead", s->pid);
	s->pid = 0;
}

/* Let a shadow that has something to free run to its next stop. All others stay trapped. */
static void advance(struct shadow *s)
{
	/* The job's seccomp filter must not kill it for our call. */
	const long options = TRACE_OPTIONS | PTRACE_O_TRACESYSGOOD | PTRACE_O_SUSPEND_SECCOMP;
	struct {
		uint8_t op;
		uint32_t arch;
	} call = { 0 };

	if (!s->pid || !s->trapped || !s->ranges || s->broken)
		return;
	s->broken = ptrace(PTRACE_SETOPTIONS, s->pid, NULL, options) ||
		    syscall(SYS_ptrace, (long)GET_SYSCALL_INFO, (long)s->pid, sizeof(call), &call) < 0;
	if (call.op == CALL_ENTRY) {
		s->ranges--;
		uint64_t start = s->range[s->ranges].start, end = s->range[s->ranges].end;
		s->broken = call.arch != CW_AUDIT_ARCH || cw_replace_call(s->pid, SYS_munmap, start, end - start);
	}
	if (!s->broken && !ptrace(PTRACE_SYSCALL, s->pid, NULL, NULL))
		s->trapped = 0;
}

/* What finds no room in the list is freed with the whole shadow. */
static void free_range(struct shadow *s, uint64_t start, uint64_t end)
{
	if (s->ranges && s->range[s->ranges - 1].end == start) {
		s->range[s->ranges - 1].end = end;
	} else if (s->ranges < RANGES) {
		s->range[s->ranges].start = start;
		s->range[s->ranges++].end = end;
	}
	advance(s);
}

static int is_exit_stop(int status)
{
	return WIFSTOPPED(status) && status >> 16 == PTRACE_EVENT_EXIT;
}

/* Free the memory of a shadow that has stopped before its exit, and let it exit. If the call fails, the exit
 * frees the memory. */
static void release(struct shadow *s)
{
	int pidfd = (int)syscall(SYS_pidfd_open, s->pid, 0);

	if (pidfd >= 0) {
		syscall(PROCESS_MRELEASE, pidfd, 0);
		close(pidfd);
	}
	s->broken = 1;
	ptrace(PTRACE_CONT, s->pid, NULL, NULL);
}

static void changed(struct shadow *s, int status)
{
	if (!WIFSTOPPED(status)) {
		gone(s);
		return;
	}
	if (is_exit_stop(status)) {
		release(s);
		return;
	}
	s->trapped = 1;
	/* It blocks all signals, so any other is a fault, which would repeat. */
	if (!(status >> 16) && WSTOPSIG(status) != (SIGTRAP | 0x80) && WSTOPSIG(status) != SIGSTOP)
		s->broken = 1;
	advance(s);
}

static void reap(void)
{
	int status;
	pid_t pid;

	while ((pid = waitpid(-1, &status, __WALL | WNOHANG)) > 0)
		for (int i = 0; i < shadows; i++)
			if (shadow[i].pid == pid)
				changed(&shadow[i], status);
}

static void drop(struct shadow *s)
{
	int status = 0;
	pid_t pid;

	if (!s->pid)
		return;
	s->dropped = 1;
	kill(s->pid, SIGKILL);
	/* Reap at once: until then the init of its pid namespace can't exit. */
	do {
		pid = waitpid(s->pid, &status, __WALL);
		if (pid > 0 && is_exit_stop(status))
			release(s);
	} while (pid < 0 ? errno == EINTR : WIFSTOPPED(status));
	gone(s);
}

static void handle_command(char *line)
{
	uint64_t start, end;
	int pid;

	if (sscanf(line, "free %d %" SCNx64 " %" SCNx64, &pid, &start, &end) == 3 && start < end)
		for (int i = 0; i < shadows; i++)
			if (shadow[i].pid == pid)
				free_range(&shadow[i], start, end);
	if (sscanf(line, "drop %d", &pid) == 1)
		for (int i = 0; i < shadows; i++)
			if (shadow[i].pid == pid)
				drop(&shadow[i]);
}

/* Read commands; returns 0 at the end of stdin. */
static int read_commands(void)
{
	static char text[4096];
	static size_t used;
	char *line = text, *end;

	ssize_t n = read(STDIN_FILENO, text + used, sizeof(text) - 1 - used);
	if (n < 0 && errno == EINTR)
		return 1;
	if (n <= 0)
		return 0;
	used += (size_t)n;
	text[used] = 0;
	while ((end = strchr(line, '\n'))) {
		*end = 0;
		handle_command(line);
		line = end + 1;
	}
	used -= (size_t)(line - text);
	if (used == sizeof(text) - 1)
		return 0; /* no command is that long */
	memmove(text, line, used);
	return 1;
}

int main(int argc, char **argv)
{
	sigset_t chld;

	shadow = calloc((size_t)argc, sizeof(*shadow));
	if (!shadow)
		return 1;
	setvbuf(stdout, NULL, _IOLBF, 0);
	signal(SIGPIPE, SIG_IGN);
	sigemptyset(&chld);
	sigaddset(&chld, SIGCHLD);
	sigprocmask(SIG_BLOCK, &chld, NULL);
	int events = signalfd(-1, &chld, SFD_CLOEXEC | SFD_NONBLOCK);
	if (events < 0)
		return 1;

	for (int i = 1; i < argc; i++) {
		struct shadow *s = &shadow[shadows++];
		s->pid = (pid_t)atoi(argv[i]);
		if (s->pid <= 0 || ptrace(PTRACE_SEIZE, s->pid, NULL, (long)TRACE_OPTIONS))
			gone(s);
	}
	printf("kept\n");

	struct pollfd wait[2] = { { .fd = STDIN_FILENO, .events = POLLIN }, { .fd = events, .events = POLLIN } };
	for (;;) {
		struct signalfd_siginfo info;
		if (poll(wait, 2, -1) < 0 && errno != EINTR)
			break;
		while (read(events, &info, sizeof(info)) > 0)
			;
		reap();
		if (wait[0].revents && !read_commands())
			break;
	}
	for (int i = 0; i < shadows; i++)
		drop(&shadow[i]);
	free(shadow);
	return 0;
}
