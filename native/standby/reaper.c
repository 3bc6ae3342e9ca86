/* Kills the job when its standby dies, in containers where no pid namespace does that (docs/internals/standby.md).
 *
 * A standby that is not pid 1 splits into two subreapers. Whichever outlives the other inherits all of the
 * job's processes, whatever their sessions, and kills them.
 */
#define _GNU_SOURCE
#include "standby.h"

#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

enum { LOOK_MS = 5 };

/* A shadow never runs. Its take may still be reading it, and removes it. */
static int is_shadow(pid_t pid)
{
	char text[32];

	snprintf(text, sizeof(text), "/proc/%d/comm", pid);
	FILE *comm = fopen(text, "re");
	if (!comm)
		return 0;
	int found = fgets(text, sizeof(text), comm) && !strcmp(text, "cw-shadow\n");
	fclose(comm);
	return found;
}

/* Returns whether there were any, whose children may become ours. */
static int kill_children(void)
{
	FILE *children = fopen("/proc/thread-self/children", "re");
	int found = 0;

	if (!children)
		return 0;
	for (pid_t pid; fscanf(children, "%d", &pid) == 1;) {
		pid_t reaped = waitpid(pid, NULL, WNOHANG | __WALL);
		found |= reaped > 0 || (!reaped && !is_shadow(pid) && !kill(pid, SIGKILL));
	}
	fclose(children);
	return found;
}

void cw_kill_descendants(void)
{
	while (kill_children())
		poll(NULL, 0, LOOK_MS);
}

static _Noreturn void relay(pid_t reaper, const sigset_t *signals)
{
	for (;;) {
		siginfo_t info;
		int status, number = sigwaitinfo(signals, &info);

		if (number > 0 && number != SIGCHLD)
			sigqueue(reaper, number, (union sigval){ .sival_int = info.si_pid });
		for (pid_t pid; (pid = waitpid(-1, &status, WNOHANG | __WALL)) > 0;) {
			if (pid != reaper)
				continue;
			if (WIFEXITED(status))
				exit(WEXITSTATUS(status));
			cw_kill_descendants();
			exit(128 + WTERMSIG(status));
		}
	}
}

pid_t cw_become_reaper(const sigset_t *signals)
{
	pid_t front = getpid(), reaper;

	if (prctl(PR_SET_CHILD_SUBREAPER, 1) || (reaper = fork()) < 0)
		return -1;
	if (reaper)
		relay(reaper, signals);
	/* Its own session and name, so that a kill by process group or by name hits only one of the two. */
	if (setsid() < 0 || prctl(PR_SET_NAME, "cw-reaper") || prctl(PR_SET_CHILD_SUBREAPER, 1) ||
	    prctl(PR_SET_PDEATHSIG, SIGCHLD))
		return -1;
	if (getppid() != front)
		exit(128 + SIGKILL);
	return front;
}
