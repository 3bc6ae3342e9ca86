/* The programs of job.c that replay a CUDA graph. They run only on the real NCCL.
 *
 *   graphs        captures once, and then makes no NCCL call outside the graph
 *   graphs-mixed  also calls NCCL directly, has a slow rank 1, and captures anew in every third step
 */
#define PIECES 4
#define STEPS_PER_GRAPH 3

/* By name, since our own stand-in for CUDA has no runtime to link. */
#define CUDA(name, ...) must(((int (*)())dlsym(RTLD_DEFAULT, #name))(__VA_ARGS__), #name)

/* What the graph reads and writes. */
static struct {
	uint64_t own[WORDS], summed[WORDS], copied[WORDS], received[WORDS], pieces[PIECES][WORDS];
	char end;
} replayed;
static int pieces;
static void *executable;

static void prepare_for_graphs(void)
{
	setenv("NCCL_GRAPH_REGISTER", "0", 0); /* the stand-in's kernel knows no registered buffers */
	setenv("NCCL_WORK_ARGS_BYTES", "256", 0); /* so three sums need NCCL's buffer for persistent work */
}

/* Two branches, each with a stream and a communicator. The capture stays open for twice `nap_us`. */
static void *capture(int nap_us)
{
	void *graph, *event;

	CUDA(cudaEventCreate, &event);
	CUDA(cudaStreamBeginCapture, STREAM(3), 0); /* the global mode, as torch's default */
	usleep(nap_us);
	CUDA(cudaMemsetAsync, replayed.received, 0, sizeof(replayed.received), STREAM(3));
	CUDA(cudaEventRecord, event, STREAM(3));
	CUDA(cudaStreamWaitEvent, STREAM(4), event, 0);

	MUST(ncclBcast(&replayed.end, 1, INT8, 0, world, STREAM(3)));
	MUST(ncclAllReduce(replayed.own, replayed.summed, WORDS, UINT64, SUM, world, STREAM(3)));
	CUDA(cudaMemcpyAsync, replayed.copied, replayed.summed, sizeof(replayed.copied), 4, STREAM(3));
	usleep(nap_us);
	if (!rank && told("hold"))
		for (puts("capturing"); told("hold");)
			usleep(NAP_US);

	MUST(ncclGroupStart());
	MUST(ncclSend(replayed.own, WORDS, UINT64, (rank + 1) % size, second, STREAM(4)));
	MUST(ncclRecv(replayed.received, WORDS, UINT64, (rank + size - 1) % size, second, STREAM(4)));
	for (int piece = 0; piece < pieces; piece++)
		MUST(ncclAllReduce(replayed.own, replayed.pieces[piece], WORDS, UINT64, SUM, second, STREAM(4)));
	MUST(ncclGroupEnd());
	settle(second);

	CUDA(cudaEventRecord, event, STREAM(4));
	CUDA(cudaStreamWaitEvent, STREAM(3), event, 0);
	CUDA(cudaStreamEndCapture, STREAM(3), &graph);
	CUDA(cudaEventDestroy, event);
	return graph;
}

static void drop_graph(void)
{
	if (executable)
		CUDA(cudaGraphExecDestroy, executable);
}

/* The ranks take different ways to an executable graph, so their counts differ if one way loses calls. */
static void renew_graph(int number, int nap_us)
{
	enum { PLAIN, UPDATE, CLONE, CHILD, WAYS } way = number ? (number + rank) % WAYS : PLAIN;
	void *graph, *outer, *node, *update_info[3];

	pieces = PIECES - number % 2;
	graph = capture(nap_us);
	if (way == CLONE)
		CUDA(cudaGraphClone, &outer, graph);
	if (way == CHILD) {
		CUDA(cudaGraphCreate, &outer, 0);
		CUDA(cudaGraphAddChildGraphNode, &node, outer, NULL, (size_t)0, graph);
	}
	if (way == CLONE || way == CHILD) {
		CUDA(cudaGraphDestroy, graph);
		graph = outer;
	}
	if (way == UPDATE) {
		CUDA(cudaGraphExecUpdate, executable, graph, update_info);
	} else {
		drop_graph();
		CUDA(cudaGraphInstantiateWithFlags, &executable, graph, 0ull);
	}
	CUDA(cudaGraphDestroy, graph);
}

static void launch(uint64_t step)
{
	fill(replayed.own, 1u << rank, step, 0);
	replayed.end = told("end");
	CUDA(cudaGraphLaunch, executable, STREAM(3));
}

/* Returns the step, as the sum tells it. */
static uint64_t check_replay(uint64_t step)
{
	uint64_t all = (1u << size) - 1;

	finish(world, 3);
	expect(replayed.copied, all, step, 0);
	expect(replayed.received, 1u << (rank + size - 1) % size, step, 0);
	for (int piece = 0; piece < pieces; piece++)
		expect(replayed.pieces[piece], all, step, 0);
	return replayed.copied[0] / all;
}

static void only_replay(void)
{
	renew_graph(0, 0);
	for (uint64_t step = 1; !replayed.end; step++) {
		usleep(NAP_US / (1 + (rank + step) % size));
		launch(step);
		learn(check_replay(step));
	}
}

/* The direct call has another stream than the graph: only NCCL keeps the two in order. */
static void mix_with_graphs(uint64_t step)
{
	if (step % STEPS_PER_GRAPH == 1)
		renew_graph(step / STEPS_PER_GRAPH, 3 * NAP_US);
	if (rank == 1)
		usleep(NAP_US);
	launch(step);
	sum(second, ~0, step, 1);
	check_replay(step);
}
