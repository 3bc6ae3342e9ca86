/* Sets up timers of each kind, says "ready" when they stand as they should, and when the file GO is there
 * tells of each:
 *
 *     NAME TICKS LEFT LATE      TICKS that a read gives now, or 0; LEFT microseconds until it fires;
 *                               LATE: those from the time for which it is set to the time when it fires
 *
 * and "end" when `often` has fired once more.
 */
#define _GNU_SOURCE
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

#define MS 1000000L

static struct {
	const char *name;
	int flags;
	struct itimerspec set; /* it_interval, it_value */
	int read;	       /* before "ready", once it has fired */
	int fd;
	long due;
} timers[] = {
	{ "often", 0, { { 0, 20 * MS }, { 0, 20 * MS } }, 0, 0, 0 },
	{ "seldom", 0, { { 5000, 0 }, { 0, 20 * MS } }, 0, 0, 0 },
	{ "once", 0, { { 0, 0 }, { 0, 20 * MS } }, 0, 0, 0 },
	{ "off", 0, { { 0, 20 * MS }, { 0, 0 } }, 0, 0, 0 },
	{ "spent", TFD_TIMER_ABSTIME, { { 0, 0 }, { 0, 20 * MS } }, 1, 0, 0 },
	{ "later", TFD_TIMER_ABSTIME, { { 0, 0 }, { 5000, 0 } }, 0, 0, 0 },
};
enum { KINDS = sizeof(timers) / sizeof(timers[0]) };

static long us(struct timespec t)
{
	return t.tv_sec * 1000000 + t.tv_nsec / 1000;
}

static long now(void)
{
	struct timespec t;

	clock_gettime(CLOCK_MONOTONIC, &t);
	return us(t);
}

static uint64_t ticks(int fd)
{
	uint64_t n = 0;

	return read(fd, &n, sizeof(n)) == sizeof(n) ? n : 0;
}

int main(int argc, char **argv)
{
	if (argc != 2)
		return 2;
	for (int i = 0; i < KINDS; i++) {
		struct itimerspec set = timers[i].set;

		timers[i].due = us(set.it_value);
		if (timers[i].flags) {
			timers[i].due += now();
			set.it_value.tv_sec = timers[i].due / 1000000;
			set.it_value.tv_nsec = timers[i].due % 1000000 * 1000;
		}
		timers[i].fd = timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK);
		if (timerfd_settime(timers[i].fd, timers[i].flags, &set, NULL))
			return 1;
	}
	for (int i = 0; i < KINDS; i++) {
		struct pollfd wait = { .fd = timers[i].fd, .events = POLLIN };

		if (timers[i].set.it_value.tv_sec || !timers[i].set.it_value.tv_nsec)
			continue;
		poll(&wait, 1, -1);
		if (timers[i].read)
			ticks(timers[i].fd);
	}
	puts("ready");
	fflush(stdout);
	while (access(argv[1], F_OK))
		usleep(10000);
	for (int i = 0; i < KINDS; i++) {
		struct itimerspec left;
		uint64_t n = ticks(timers[i].fd);

		timerfd_gettime(timers[i].fd, &left);
		long late = timers[i].flags ? now() + us(left.it_value) - timers[i].due : 0;
		printf("%s %lu %ld %ld\n", timers[i].name, (unsigned long)n, us(left.it_value), late);
	}
	struct pollfd wait = { .fd = timers[0].fd, .events = POLLIN };
	poll(&wait, 1, -1);
	puts("end");
	fflush(stdout);
	pause();
}
