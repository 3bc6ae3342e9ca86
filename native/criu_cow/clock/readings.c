/* The calls that read the wall clock.
 *
 * Invariant: between any two readings, a chosen library's clock advances by at most 5/4 of the time for which the
 * job has run. The job's time namespace leaves the gap out of CLOCK_MONOTONIC, so nobody has to tell us of a restore.
 */
#define _GNU_SOURCE
#include "clock.h"

#include <dlfcn.h>
#include <stdatomic.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <unistd.h>

enum {
	CATCH_UP_DIVISOR = 4,
	/* A smaller lag is not hidden. So a job that was never restored pays for no lookup of callers. */
	SMALLEST_LAG = NANOSECONDS / 10,
	ROUNDING = NANOSECONDS / 100,
};

static int (*_Atomic next_clock_gettime)(clockid_t, struct timespec *);
/* The least value that (wall clock - 5/4 monotonic clock) has had. It falls while the job runs, and a gap raises it. */
static _Atomic int64_t least = INT64_MAX;

static int read_clock(clockid_t clock, struct timespec *time)
{
	/* Another library's constructor may ask before ours has run. dlsym could then call the allocator that asks. */
	if (!next_clock_gettime)
		return (int)syscall(SYS_clock_gettime, clock, time);
	return next_clock_gettime(clock, time);
}

int64_t cw_true_time(void)
{
	struct timespec time;

	read_clock(CLOCK_REALTIME, &time);
	return cw_nanoseconds(&time);
}

/* Returns 5/4 of the monotonic clock. */
static int64_t fastest_time(void)
{
	struct timespec time;

	read_clock(CLOCK_MONOTONIC, &time);
	return cw_nanoseconds(&time) + cw_nanoseconds(&time) / CATCH_UP_DIVISOR;
}

int64_t cw_lag(const void *caller, int64_t now)
{
	int64_t difference = now - fastest_time(), known = least;

	if (difference < known - ROUNDING) { /* rarely, so that threads don't contend */
		/* In this order, a preemption between the readings can't make it too low, which would look like a gap. */
		int64_t fastest = fastest_time();

		difference = cw_true_time() - fastest;
		while (difference < known && !atomic_compare_exchange_weak(&least, &known, difference))
			;
		return 0;
	}
	return difference - known >= SMALLEST_LAG && cw_is_chosen(caller) ? difference - known : 0;
}

__attribute__((constructor)) static void start(void)
{
	next_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
	cw_lag(NULL, cw_true_time());
}

static int64_t time_for(const void *caller)
{
	int64_t now = cw_true_time();

	return now - cw_lag(caller, now);
}

CW_EXPORT int clock_gettime(clockid_t clock, struct timespec *time)
{
	if (clock != CLOCK_REALTIME && clock != CLOCK_REALTIME_COARSE)
		return read_clock(clock, time);
	*time = cw_timespec(time_for(CALLER));
	return 0;
}

/* Under another name, because releases of glibc declare its second parameter differently. */
CW_EXPORT int cw_gettimeofday(struct timeval *time, void *zone) __asm__("gettimeofday");
int cw_gettimeofday(struct timeval *time, void *zone)
{
	if (zone && syscall(SYS_gettimeofday, NULL, zone))
		return -1;
	struct timespec now = cw_timespec(time_for(CALLER));
	if (time)
		*time = (struct timeval){ now.tv_sec, now.tv_nsec / 1000 };
	return 0;
}

CW_EXPORT time_t time(time_t *also)
{
	time_t now = time_for(CALLER) / NANOSECONDS;

	if (also)
		*also = now;
	return now;
}

/* std::chrono::system_clock::now() is in libstdc++, which would otherwise count as the caller. */
CW_EXPORT int64_t cw_system_clock_now(void) __asm__("_ZNSt6chrono3_V212system_clock3nowEv");
int64_t cw_system_clock_now(void)
{
	return time_for(CALLER);
}
