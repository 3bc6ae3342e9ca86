/* The calls that wait until a point of the wall clock.
 *
 * The kernel knows only the true clock. So a chosen library's deadline is moved by its lag. And a wait that a gap has
 * ended early is repeated, or reported as a spurious wake-up where the caller must expect those.
 */
#define _GNU_SOURCE
#include "clock.h"

#include <dlfcn.h>
#include <errno.h>
#include <linux/futex.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdarg.h>
#include <sys/syscall.h>
#include <unistd.h>

/* A condition variable does not say which clock it has. No monotonic clock reaches the year 2001, and a deadline
 * after 2223 means "never". */
#define EARLIEST_SECONDS 1000000000L
#define LATEST_SECONDS 8000000000L

/* Declares `next`, the function that ours hides. On x86-64, dlsym may find the condition variables of 2002. */
#define NEXT(type, name, ...)                                 \
	static type (*_Atomic next)(__VA_ARGS__);             \
	if (!next && !(next = find(name, "GLIBC_2.3.2")))     \
		next = dlsym(RTLD_NEXT, name)

static void *find(const char *name, const char *version)
{
	void *found = dlvsym(RTLD_NEXT, name, version);

	if (!found)
		dlerror(); /* the job must not see our error */
	return found;
}

static bool is_wall_time(const struct timespec *deadline)
{
	bool is_valid = deadline && deadline->tv_nsec >= 0 && deadline->tv_nsec < NANOSECONDS;

	return is_valid && deadline->tv_sec > EARLIEST_SECONDS && deadline->tv_sec < LATEST_SECONDS;
}

/* Returns the deadline for the kernel, which may be in `room`. */
static const struct timespec *moved(const void *caller, const struct timespec *deadline, struct timespec *room)
{
	if (!is_wall_time(deadline))
		return deadline;
	*room = cw_timespec(cw_nanoseconds(deadline) + cw_lag(caller, cw_true_time()));
	return room;
}

/* After a timeout: whether the caller's clock has yet to reach the deadline. */
static bool is_early(const void *caller, const struct timespec *deadline)
{
	if (!is_wall_time(deadline))
		return false;
	int64_t now = cw_true_time(), lag = cw_lag(caller, now);
	return lag && now - lag < cw_nanoseconds(deadline);
}

CW_EXPORT int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline)
{
	NEXT(int, "pthread_cond_timedwait", pthread_cond_t *, pthread_mutex_t *, const struct timespec *);
	struct timespec room;
	int result = next(condition, mutex, moved(CALLER, deadline, &room));

	return result == ETIMEDOUT && is_early(CALLER, deadline) ? 0 : result;
}

CW_EXPORT int pthread_mutex_timedlock(pthread_mutex_t *mutex, const struct timespec *deadline)
{
	NEXT(int, "pthread_mutex_timedlock", pthread_mutex_t *, const struct timespec *);
	struct timespec room;
	int result;

	do
		result = next(mutex, moved(CALLER, deadline, &room));
	while (result == ETIMEDOUT && is_early(CALLER, deadline));
	return result;
}

CW_EXPORT int sem_timedwait(sem_t *semaphore, const struct timespec *deadline)
{
	NEXT(int, "sem_timedwait", sem_t *, const struct timespec *);
	struct timespec room;
	int result;

	do
		result = next(semaphore, moved(CALLER, deadline, &room));
	while (result && errno == ETIMEDOUT && is_early(CALLER, deadline));
	return result;
}

CW_EXPORT int clock_nanosleep(clockid_t clock, int flags, const struct timespec *deadline, struct timespec *left)
{
	NEXT(int, "clock_nanosleep", clockid_t, int, const struct timespec *, struct timespec *);
	struct timespec room;
	int result;

	if (clock != CLOCK_REALTIME || !(flags & TIMER_ABSTIME))
		return next(clock, flags, deadline, left);
	do
		result = next(clock, flags, moved(CALLER, deadline, &room), left);
	while (!result && is_early(CALLER, deadline));
	return result;
}

/* Without libc, so that it works before our constructors and inside the allocator. */
static long call_kernel(long number, const long *given)
{
#if defined(__x86_64__)
	register long fourth __asm__("r10") = given[3], fifth __asm__("r8") = given[4], sixth __asm__("r9") = given[5];
	long result = number;

	__asm__ volatile("syscall"
			 : "+a"(result)
			 : "D"(given[0]), "S"(given[1]), "d"(given[2]), "r"(fourth), "r"(fifth), "r"(sixth)
			 : "rcx", "r11", "memory");
#else
	register long call __asm__("x8") = number, result __asm__("x0") = given[0], second __asm__("x1") = given[1];
	register long third __asm__("x2") = given[2], fourth __asm__("x3") = given[3], fifth __asm__("x4") = given[4];
	register long sixth __asm__("x5") = given[5];

	__asm__ volatile("svc 0"
			 : "+r"(result)
			 : "r"(call), "r"(second), "r"(third), "r"(fourth), "r"(fifth), "r"(sixth)
			 : "memory");
#endif
	return result;
}

/* Abseil, and with it gRPC and JAX, waits on a futex by itself. */
CW_EXPORT long syscall(long number, ...)
{
	enum { LAST_ERRNO = 4095, ARGUMENTS = 6, OPERATION = 1, DEADLINE = 3 };
	long given[ARGUMENTS], result;
	struct timespec room;
	va_list arguments;

	va_start(arguments, number);
	for (int i = 0; i < ARGUMENTS; i++)
		given[i] = va_arg(arguments, long);
	va_end(arguments);
	int operation = (int)given[OPERATION] & ~FUTEX_PRIVATE_FLAG;
	bool waits = number == SYS_futex && operation == (FUTEX_WAIT_BITSET | FUTEX_CLOCK_REALTIME);
	const struct timespec *deadline = waits ? (const struct timespec *)given[DEADLINE] : NULL;
	do {
		if (deadline)
			given[DEADLINE] = (long)moved(CALLER, deadline, &room);
		result = call_kernel(number, given);
	} while (result == -ETIMEDOUT && is_early(CALLER, deadline));
	if (result >= 0 || result < -LAST_ERRNO)
		return result;
	errno = (int)-result;
	return -1;
}
