/* cw-rewind: rewinds the system calls that SIGSTOP has interrupted (base/rewind.h), where no criu does.
 *
 * stdin: pids of stopped processes, one a line. They stay stopped: the kernel puts a detached thread back
 * into its group's stop (kernel/ptrace.c, __ptrace_unlink). A thread that can't be traced keeps its EINTR.
 */
#define _GNU_SOURCE
#include "../base/rewind.h"

#include <dirent.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ptrace.h>
#include <sys/wait.h>

static void visit(pid_t pid, pid_t tid)
{
	struct cw_journal_header head = { .threads = 1 };
	struct cw_journal_thread thread = { .pid = pid, .tid = tid };
	struct cw_journal journal = { .head = &head, .thread = &thread, .thread_room = 1 };
	int status;

	if (ptrace(PTRACE_SEIZE, tid, NULL, 0L) || ptrace(PTRACE_INTERRUPT, tid, NULL, NULL) ||
	    waitpid(tid, &status, __WALL) != tid || !WIFSTOPPED(status))
		return;
	/* If somebody has resumed it, it may be about to take a signal, which it must not lose. */
	long signal = status >> 16 ? 0 : WSTOPSIG(status);
	if (!signal)
		cw_rewind(&journal);
	ptrace(PTRACE_DETACH, tid, NULL, signal);
}

int main(void)
{
	char path[32];

	for (int pid; scanf("%d", &pid) == 1;) {
		snprintf(path, sizeof(path), "/proc/%d/task", pid);
		DIR *threads = opendir(path);
		if (!threads)
			continue;
		for (struct dirent *entry; (entry = readdir(threads));)
			if (entry->d_name[0] != '.')
				visit(pid, atoi(entry->d_name));
		closedir(threads);
	}
	return 0;
}
