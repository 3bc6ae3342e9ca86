/* Linked into cw-resume: it is killed just before its Nth call of ptrace, syscall or waitid. DIE_AT has N. */
#define _GNU_SOURCE
#include <signal.h>
#include <stdlib.h>

static void count_call(void)
{
	static long calls;

	if (++calls == atol(getenv("DIE_AT")))
		raise(SIGKILL);
}

#define WRAP(name)                                                            \
	long __real_##name(long, long, long, long, long, long);               \
	long __wrap_##name(long, long, long, long, long, long);               \
	long __wrap_##name(long a, long b, long c, long d, long e, long f)    \
	{                                                                     \
		count_call();                                                 \
		return __real_##name(a, b, c, d, e, f);                       \
	}

WRAP(ptrace)
WRAP(syscall)
WRAP(waitid)
