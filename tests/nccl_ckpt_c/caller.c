/* caller CALLS: prints the CPU nanoseconds that each of some NCCL calls takes (benchmarks/nccl_call.py). */
#include "../support/fake_nccl/api.h"

#include <stdio.h>
#include <stdlib.h>
#include <time.h>

static double now(void)
{
	struct timespec time;

	clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
	return time.tv_sec * 1e9 + time.tv_nsec;
}

#define MEASURE(name, call) \
	do { \
		double begun = now(); \
		for (long i = 0; i < calls; i++) \
			if (call) \
				return 1; \
		printf("%s=%f\n", name, (now() - begun) / calls); \
	} while (0)

int main(int argc, char **argv)
{
	long calls = atol(argv[argc - 1]);
	struct comm *comm;
	int word = 0, stream;

	if (ncclCommInitRank(&comm, 64, (unique_id){ 0 }, 0))
		return 1;
	MEASURE("ncclAllReduce", ncclAllReduce(&word, &word, 1, INT32, SUM, comm, &stream));
	MEASURE("ncclSend with its group",
		ncclGroupStart() || ncclSend(&word, 1, INT32, i % 64, comm, &stream) || ncclGroupEnd());
	MEASURE("ncclCommGetAsyncError", ncclCommGetAsyncError(comm, &word));
	return 0;
}
