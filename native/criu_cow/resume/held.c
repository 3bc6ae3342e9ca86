#define _GNU_SOURCE
#include "held.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { NAP_NS = 20000, MOST_NAPS = 5000 };

/* /proc/TID/stat would sum up all threads of the process. */
static char state_of(pid_t pid, pid_t tid)
{
	char path[64], text[128];

	snprintf(path, sizeof(path), "/proc/%d/task/%d/stat", pid, tid);
	int fd = open(path, O_RDONLY | O_CLOEXEC);
	ssize_t length = fd < 0 ? 0 : read(fd, text, sizeof(text) - 1);
	if (fd >= 0)
		close(fd);
	text[length > 0 ? length : 0] = 0;
	const char *name_end = strrchr(text, ')');
	return name_end && name_end[1] ? name_end[2] : 'X';
}

int cw_held_wait(struct cw_held_thread *thread)
{
	siginfo_t event;

	/* A killed main thread is reported only once we have reaped the other threads that we trace. So a wait for
	 * this thread alone could last for ever. */
	for (;;) {
		memset(&event, 0, sizeof(event));
		if (waitid(P_PID, (id_t)thread->tid, &event, WEXITED | WSTOPPED | WNOHANG | __WALL))
			break;
		if (event.si_pid && event.si_code != CLD_TRAPPED)
			break;
		if (event.si_pid) {
			thread->signal = event.si_status >> 8 ? 0 : event.si_status;
			return 0;
		}
		if (waitid(P_ALL, 0, &event, WEXITED | WSTOPPED | WNOWAIT | __WALL) && errno != EINTR)
			break;
		if (event.si_pid && event.si_pid != thread->tid && event.si_code != CLD_TRAPPED)
			waitpid(event.si_pid, NULL, __WALL | WNOHANG);
		else if (event.si_pid != thread->tid)
			nanosleep(&(struct timespec){ .tv_nsec = NAP_NS }, NULL);
	}
	thread->tid = 0;
	return -ESRCH;
}

static void hold_thread(struct cw_held_process *process, pid_t tid, int is_stopped)
{
	char state = is_stopped ? 'T' : state_of(process->pid, tid);
	struct cw_held_thread thread = { .tid = tid };

	/* A thread that a tracer has just let go of is shown as running. */
	if (state != 'T' && state != 'R') {
		process->has_awake_threads |= state == 'S';
		process->has_untraced_threads |= state == 't';
		return;
	}
	if (ptrace(PTRACE_SEIZE, tid, NULL, 0L)) {
		process->has_untraced_threads |= errno == EPERM;
		return;
	}
	/* Somebody may have sent SIGCONT. A call that this interrupts is continued like the others. */
	ptrace(PTRACE_INTERRUPT, tid, NULL, NULL);
	if (!cw_held_wait(&thread))
		process->thread[process->count++] = thread;
}

int cw_hold(struct cw_held_process *process, pid_t pid, int is_stopped)
{
	char path[32];
	size_t room = 0;
	int err = 0;

	*process = (struct cw_held_process){ .pid = pid };
	snprintf(path, sizeof(path), "/proc/%d/task", pid);
	DIR *threads = opendir(path);
	if (!threads)
		return 0;
	for (struct dirent *entry; (entry = readdir(threads));) {
		if (process->count == room) {
			room = room ? 2 * room : 16;
			struct cw_held_thread *more = realloc(process->thread, room * sizeof(*more));
			if (!more) {
				err = -ENOMEM;
				break;
			}
			process->thread = more;
		}
		if (entry->d_name[0] != '.')
			hold_thread(process, atoi(entry->d_name), is_stopped);
	}
	closedir(threads);
	return err;
}

void cw_release(const struct cw_held_process *process)
{
	for (size_t i = process->count; i-- > 0;) {
		const struct cw_held_thread *thread = &process->thread[i];
		/* If it was killed meanwhile, its parent learns of that only once we have reaped it. */
		if (thread->tid && ptrace(PTRACE_DETACH, thread->tid, NULL, (long)thread->signal))
			waitpid(thread->tid, NULL, __WALL);
	}
}

void cw_await_stop(const struct cw_held_process *process)
{
	int naps = 0;

	/* The limit is for a process that somebody has continued. */
	for (size_t i = 0; i < process->count; i++)
		while (state_of(process->pid, process->thread[i].tid) == 'R' && naps++ < MOST_NAPS)
			nanosleep(&(struct timespec){ .tv_nsec = NAP_NS }, NULL);
}
