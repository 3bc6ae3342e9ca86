/* caller CALLS: prints the CPU nanoseconds that each of some calls takes (benchmarks/nccl_call.py). */
#include "../support/fake_nccl/api.h"

#include <stdio.h>
#include <stdlib.h>
#include <time.h>

int cuStreamBeginCapture(long stream), cuStreamEndCapture(long stream, void **graph);
int cuGraphInstantiateWithFlags(void **executable, void *graph, long flags);
int cuGraphLaunch(void *executable, long stream);

#define CAPTURED_STREAM 5

/* An executable graph with that many all-reduces, and a send to each of that many peers. */
static void *graph_with(struct comm *comm, int sums, int peers)
{
	void *graph, *executable;
	int word = 0, failed = cuStreamBeginCapture(CAPTURED_STREAM);

	while (sums--)
		failed |= ncclAllReduce(&word, &word, 1, INT32, SUM, comm, (void *)CAPTURED_STREAM);
	while (peers--)
		failed |= ncclSend(&word, 1, INT32, peers, comm, (void *)CAPTURED_STREAM);
	if (failed || cuStreamEndCapture(CAPTURED_STREAM, &graph) || cuGraphInstantiateWithFlags(&executable, graph, 0))
		exit(1);
	return executable;
}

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
	MEASURE("all_reduce", ncclAllReduce(&word, &word, 1, INT32, SUM, comm, &stream));
	MEASURE("grouped_send", ncclGroupStart() || ncclSend(&word, 1, INT32, i % 64, comm, &stream) || ncclGroupEnd());
	MEASURE("get_async_error", ncclCommGetAsyncError(comm, &word));

	void *plain = graph_with(comm, 0, 0), *sums = graph_with(comm, 100, 0), *sends = graph_with(comm, 100, 64);

	MEASURE("launch_without_nccl", cuGraphLaunch(plain, 3));
	MEASURE("launch_100_sums", cuGraphLaunch(sums, 3));
	MEASURE("launch_100_sums_64_peers", cuGraphLaunch(sends, 3));
	return 0;
}
