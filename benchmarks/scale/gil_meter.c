/* Samples whether the running thread holds Python's lock, on each tick of the process's processor time. */
#include <signal.h>
#include <stdatomic.h>
#include <stddef.h>
#include <sys/time.h>

int PyGILState_Check(void);

atomic_long samples, samples_with_gil;

/* The kernel sends SIGPROF to the thread that was running (kernel/signal.c, complete_signal). */
static void sample(int number)
{
	(void)number;
	samples++;
	samples_with_gil += PyGILState_Check();
}

void set_sampling(int on)
{
	struct sigaction action = {.sa_handler = sample, .sa_flags = SA_RESTART};
	struct timeval period = {.tv_usec = on ? 1000 : 0};

	sigaction(SIGPROF, &action, NULL);
	setitimer(ITIMER_PROF, &(struct itimerval){period, period}, NULL);
}
