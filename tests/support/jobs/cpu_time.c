/* Arms CPU-time timers for 1000 s, uses 500 ms of CPU time, and then tells every 20 ms, in ms:
 *
 *     START PROCESS_CLOCK THREAD_CLOCK RUSAGE ITIMER_VIRTUAL ITIMER_PROF TIMER
 *
 * START is that of /proc/self/stat, and the last three are what is left.
 */
#define _GNU_SOURCE
#include <signal.h>
#include <stdio.h>
#include <sys/resource.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static long clock_ms(clockid_t clock)
{
	struct timespec t;

	clock_gettime(clock, &t);
	return t.tv_sec * 1000 + t.tv_nsec / 1000000;
}

static long ms(struct timeval t)
{
	return t.tv_sec * 1000 + t.tv_usec / 1000;
}

static long start_ms(void)
{
	FILE *file = fopen("/proc/self/stat", "r");
	long ticks = 0;

	for (int field = 1; field < 22; field++)
		if (fscanf(file, "%*s") < 0)
			return -1;
	if (fscanf(file, "%ld", &ticks) != 1 || fclose(file))
		return -1;
	return ticks * 1000 / sysconf(_SC_CLK_TCK);
}

int main(void)
{
	struct sigevent event = { .sigev_notify = SIGEV_SIGNAL, .sigev_signo = SIGUSR1 };
	struct itimerspec left = { .it_value = { .tv_sec = 1000 } };
	struct itimerval user = { .it_value = { .tv_sec = 1000 } }, all = user;
	struct rusage usage;
	timer_t timer;

	setvbuf(stdout, NULL, _IOLBF, 0);
	if (timer_create(CLOCK_PROCESS_CPUTIME_ID, &event, &timer) || timer_settime(timer, 0, &left, NULL) ||
	    setitimer(ITIMER_VIRTUAL, &user, NULL) || setitimer(ITIMER_PROF, &all, NULL))
		return 1;
	while (clock_ms(CLOCK_PROCESS_CPUTIME_ID) < 500)
		for (volatile int i = 0; i < 1000000; i++)
			;
	for (;; usleep(20000)) {
		if (getrusage(RUSAGE_SELF, &usage) || getitimer(ITIMER_VIRTUAL, &user) || getitimer(ITIMER_PROF, &all) ||
		    timer_gettime(timer, &left))
			return 1;
		printf("%ld %ld %ld %ld %ld %ld %ld\n", start_ms(), clock_ms(CLOCK_PROCESS_CPUTIME_ID),
		       clock_ms(CLOCK_THREAD_CPUTIME_ID), ms(usage.ru_utime) + ms(usage.ru_stime), ms(user.it_value),
		       ms(all.it_value), left.it_value.tv_sec * 1000 + left.it_value.tv_nsec / 1000000);
	}
}
