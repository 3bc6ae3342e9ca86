/* libcwclock.so: hides the time between a snapshot and its restore from the wall clock of chosen libraries
 * (docs/internals/wall-clock.md). */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <time.h>

#define CW_EXPORT __attribute__((visibility("default")))
#define CALLER __builtin_return_address(0)

enum { NANOSECONDS = 1000000000 };

/* The true wall clock, in nanoseconds since 1970. */
int64_t cw_true_time(void);
/* By how many nanoseconds the wall clock of the code at `caller` is behind the true one, which reads `now`. */
int64_t cw_lag(const void *caller, int64_t now);
/* Whether the user has named the library or program that has this address. */
bool cw_is_chosen(const void *address);

static inline int64_t cw_nanoseconds(const struct timespec *time)
{
	return (int64_t)time->tv_sec * NANOSECONDS + time->tv_nsec;
}

static inline struct timespec cw_timespec(int64_t nanoseconds)
{
	return (struct timespec){ nanoseconds / NANOSECONDS, nanoseconds % NANOSECONDS };
}
