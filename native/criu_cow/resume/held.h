/* The threads of a stopped process, held with ptrace so that they can be changed. */
#ifndef CW_HELD_H
#define CW_HELD_H

#include <stddef.h>
#include <sys/types.h>

struct cw_held_thread {
	pid_t tid;  /* 0 once it has exited */
	int signal; /* one that it was about to take, and must still get */
};

struct cw_held_process {
	pid_t pid;
	struct cw_held_thread *thread;
	size_t count;
	int has_awake_threads;    /* some that we don't hold may run the job's code */
	int has_untraced_threads; /* some are stopped, or about to stop, but may not be traced */
};

/* Hold each thread that is stopped or about to stop. One that waits in the kernel, as for a hung mount, is left
 * out. `is_stopped` says that all have stopped before, which saves reading their states. Returns 0 or -ENOMEM. */
int cw_hold(struct cw_held_process *process, pid_t pid, int is_stopped);

/* Wait for a held thread's next stop, and set its `signal`. Returns 0, or -ESRCH if it has exited. */
int cw_held_wait(struct cw_held_thread *thread);

/* Let go of the threads. Unless their process has got SIGCONT, the kernel puts them back into its stop
 * (kernel/ptrace.c, __ptrace_unlink). It does the same if we die. */
void cw_release(const struct cw_held_process *process);

/* Wait until released threads are back in their stop. criu must not find some of them running. */
void cw_await_stop(const struct cw_held_process *process);

#endif
