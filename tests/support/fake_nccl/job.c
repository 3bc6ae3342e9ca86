/* A job over NCCL that checks every word it receives.
 *
 *   nccl_job PROGRAM FOLDER SIZE [FIRST_RANK COUNT]
 *
 * Forks COUNT ranks (default: all), which meet through FOLDER. Each prints `RANK STEP LOSS` as fake_job does; the
 * number that a step adds to the GPU's memory has come through NCCL. Files in FOLDER steer it:
 *
 *   end     all ranks destroy their communicators and exit
 *   abort   each rank's watchdog aborts the spare communicator, and prints `aborted RANK`
 *   late    rank 1 comes late to each step's sum
 *   stick   rank 0 waits outside NCCL, one call behind the others, and prints `stuck`
 *   hold    rank 0 keeps its next capture of a graph open, and prints `capturing`
 */
#define _GNU_SOURCE
#include "api.h"
#include "fake.h"

#include <dlfcn.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#define WORDS 64
#define BATCHES 4
#define NAP_US 30000
#define MUST(call) must(call, #call)
#define STREAM(number) ((void *)(intptr_t)(16 + (number)))

static int rank, size;
static const char *folder;
static struct comm *world, *second, *spare;
static _Atomic bool ending;

static void must(int error, const char *what)
{
	if (error && error != IN_PROGRESS) {
		printf("failed %d: %s: %d\n", rank, what, error);
		_exit(1);
	}
}

static const char *path_of(const char *name)
{
	static __thread char path[512];

	snprintf(path, sizeof(path), "%s/%s", folder, name);
	return path;
}

static bool told(const char *name)
{
	return !access(path_of(name), F_OK);
}

static void settle(struct comm *comm)
{
	for (int state;; usleep(2000)) {
		MUST(ncclCommGetAsyncError(comm, &state) ?: state);
		if (state == OK)
			return;
	}
}

static void finish(struct comm *comm, int stream)
{
	settle(comm); /* a non-blocking communicator may not have launched its call yet */
	fake_stream_wait(STREAM(stream));
	settle(comm);
}

static unique_id shared_id(const char *name)
{
	unique_id id;

	if (!rank) {
		MUST(ncclGetUniqueId(&id));
		FILE *file = fopen(path_of(name), "w");
		MUST(!file || !fwrite(&id, sizeof(id), 1, file) || fclose(file));
	}
	for (bool whole = !rank; !whole; usleep(5000)) {
		FILE *file = fopen(path_of(name), "r");
		whole = file && fread(&id, sizeof(id), 1, file);
		if (file)
			fclose(file);
	}
	return id;
}

static struct comm *create(const char *name, bool blocking)
{
	struct config config = { sizeof(config), CONFIG_MAGIC, 21400, blocking };
	struct comm *comm;

	MUST(ncclCommInitRankConfig(&comm, size, shared_id(name), rank, &config));
	settle(comm);
	return comm;
}

/* Linear in the weight, so a sum over ranks has a closed form. */
static void fill(uint64_t *words, uint64_t weight, uint64_t step, uint64_t tag)
{
	for (uint64_t i = 0; i < WORDS; i++)
		words[i] = weight * (step + (tag << 24) + (i << 32));
}

static void expect(const uint64_t *words, uint64_t weight, uint64_t step, uint64_t tag)
{
	uint64_t right[WORDS];

	fill(right, weight, step, tag);
	if (memcmp(words, right, sizeof(right))) {
		printf("wrong %d: step %lu has %lx, not %lx\n", rank, step, words[0], right[0]);
		_exit(1);
	}
}

/* `members` has a bit for each rank of the world that takes part. Returns the step, as the sum tells it. */
static uint64_t sum(struct comm *comm, uint64_t members, uint64_t step, int tag)
{
	uint64_t words[WORDS];

	members &= (1u << size) - 1;
	fill(words, 1u << rank, step, tag);
	MUST(ncclAllReduce(words, words, WORDS, UINT64, SUM, comm, STREAM(tag)));
	finish(comm, tag);
	expect(words, members, step, tag);
	return words[0] / members - ((uint64_t)tag << 24);
}

/* Leaves its call in flight until the next step. */
static void data_parallel(uint64_t step)
{
	static uint64_t words[WORDS];
	static void *registration;

	if (step > 1) {
		finish(second, 1);
		expect(words, (1u << size) - 1, step - 1, 1);
		MUST(ncclCommDeregister(second, registration));
	}
	MUST(ncclCommRegister(second, words, sizeof(words), &registration));
	fill(words, 1u << rank, step, 1);
	MUST(ncclAllReduce(words, words, WORDS, UINT64, SUM, second, STREAM(1)));
}

/* Sends one microbatch to a neighboring stage and receives another, in one group; a number out of range is none. */
static void trade(int peer, int sent, int received, uint64_t step)
{
	uint64_t out[WORDS], in[WORDS];
	bool receives = received >= 0 && received < BATCHES;

	if (peer < 0 || peer >= size)
		return;
	fill(out, rank + 1, step, sent);
	MUST(ncclGroupStart());
	if (sent >= 0 && sent < BATCHES)
		MUST(ncclSend(out, WORDS, UINT64, peer, second, STREAM(1)));
	if (receives)
		MUST(ncclRecv(in, WORDS, UINT64, peer, second, STREAM(1)));
	MUST(ncclGroupEnd());
	finish(second, 1);
	if (receives)
		expect(in, peer + 1, step, received);
	usleep(NAP_US / 8);
}

/* 1F1B, for up to BATCHES stages. */
static void pipeline(uint64_t step)
{
	int ahead = size - 1 - rank;

	for (int batch = 0; batch < ahead; batch++) {
		trade(rank - 1, -1, batch, step);
		trade(rank + 1, batch, -1, step);
	}
	trade(rank - 1, -1, ahead, step);
	for (int batch = 0; batch < BATCHES; batch++) {
		trade(rank + 1, batch + ahead, batch, step);
		trade(rank - 1, batch, batch + ahead + 1, step);
	}
}

/* A lasting split of the even and the odd ranks, in reverse order; and one without rank 0 that lives for two steps. */
static void splits(uint64_t step)
{
	static struct comm *half, *brief;
	int place;

	if (!half)
		MUST(ncclCommSplit(world, rank % 2, -rank, &half, NULL));
	MUST(ncclCommUserRank(half, &place) ?: place != (size - 1 - rank) / 2);
	sum(half, 0x5555 << rank % 2, step, 2);
	if (step % 2)
		MUST(ncclCommSplit(world, rank ? 0 : -1, 0, &brief, NULL));
	if (rank)
		sum(brief, ~1, step, 3);
	if (rank && step % 2 == 0)
		MUST(ncclCommDestroy(brief));
}

/* Rank 0 tells the others outside NCCL that it has begun, so its call must not block. The first one may. */
static void overlap(uint64_t step)
{
	uint64_t words[WORDS];
	char name[32];

	snprintf(name, sizeof(name), "begun-%lu", step);
	while (rank && step > 1 && !told(name))
		usleep(2000);
	fill(words, 1u << rank, step, 1);
	MUST(ncclAllReduce(words, words, WORDS, UINT64, SUM, spare, STREAM(1)));
	if (!rank)
		MUST(fclose(fopen(path_of(name), "w")));
	finish(spare, 1);
	expect(words, (1u << size) - 1, step, 1);
}

/* An even number of ranks all send, and then receive. Only the first step's calls may block: they are a group. */
static void ring(uint64_t step)
{
	struct comm *to = rank % 2 ? spare : world, *from = rank % 2 ? world : spare;
	int previous = (rank + size - 1) % size;
	uint64_t out[WORDS], in[WORDS];

	fill(out, rank + 1, step, 1);
	MUST(step == 1 ? ncclGroupStart() : OK);
	MUST(ncclSend(out, WORDS, UINT64, (rank + 1) % size, to, STREAM(1)));
	MUST(ncclRecv(in, WORDS, UINT64, previous, from, STREAM(2)));
	MUST(step == 1 ? ncclGroupEnd() : OK);
	finish(to, 1);
	finish(from, 2);
	expect(in, previous + 1, step, 1);
}

/* An all-to-all, as a mixture of experts makes it: each rank also sends to itself. */
static void experts(uint64_t step)
{
	uint64_t out[WORDS], in[size][WORDS];

	fill(out, rank + 1, step, 1);
	MUST(ncclGroupStart());
	for (int peer = 0; peer < size; peer++) {
		MUST(ncclSend(out, WORDS, UINT64, peer, world, STREAM(0)));
		MUST(ncclRecv(in[peer], WORDS, UINT64, peer, world, STREAM(0)));
	}
	MUST(ncclGroupEnd());
	finish(world, 0);
	for (int peer = 0; peer < size; peer++)
		expect(in[peer], peer + 1, step, 1);
}

/* Splits, and a send to a rank that is further away for each file `far-N`, so to a peer that is new. */
static void strangers(uint64_t step)
{
	static char reached;
	char distance = 0, name[] = "far-1";
	uint64_t out[WORDS], in[WORDS];

	splits(step);
	for (; told(name); name[4]++)
		distance++;
	MUST(ncclBcast(&distance, 1, INT8, 0, world, STREAM(0)));
	finish(world, 0);
	if (!distance)
		return;
	int from = (rank + size - distance) % size;
	fill(out, rank + 1, step, 1);
	MUST(ncclGroupStart());
	MUST(ncclSend(out, WORDS, UINT64, (rank + distance) % size, second, STREAM(1)));
	MUST(ncclRecv(in, WORDS, UINT64, from, second, STREAM(1)));
	MUST(ncclGroupEnd());
	finish(second, 1);
	expect(in, from + 1, step, 1);
	if (distance != reached)
		printf("far-%d %d\n", reached = distance, rank);
}

static bool goes_on(struct comm *comm, int stream)
{
	char end = told("end");

	MUST(ncclBcast(&end, 1, INT8, 0, comm, STREAM(stream)));
	finish(comm, stream);
	return !end;
}

static void *second_thread(void *none)
{
	MUST(cuCtxSetCurrent(CONTEXT_OF(rank)));
	for (uint64_t step = 1; goes_on(second, 1); step++) {
		usleep(NAP_US / (1 + rank));
		sum(second, ~0, step, 1);
	}
	return none;
}

/* Asks all the time, as torch's does. */
static void *watchdog(void *none)
{
	for (int device; !ending; usleep(NAP_US)) {
		settle(world);
		MUST(ncclCommCuDevice(world, &device) ?: device != rank);
		if (spare && told("abort")) {
			MUST(ncclCommAbort(spare));
			spare = NULL;
			printf("aborted %d\n", rank);
		}
	}
	return none;
}

static void learn(uint64_t step)
{
	static uint64_t without_gpu[GPU_BYTES / 8] = { 1, [GPU_BYTES / 8 - 1] = GPU_BYTES / 8 };
	uint64_t *first = getenv("FAKE_CUDA_DEVICE") ? GPU_MEMORY : without_gpu, *last = first + GPU_BYTES / 8 - 1;

	pthread_mutex_lock(&fake_calls);
	*first = *first * 6364136223846793005ull + step;
	*last = *last * 6364136223846793005ull + step;
	uint64_t loss = *first ^ *last;
	pthread_mutex_unlock(&fake_calls);
	printf("%d %lu %016lx\n", rank, step, loss);
}

#include "job_graphs.c"

/* What a program does in each step, besides the sum. */
static void (*work_of(const char *program))(uint64_t)
{
	static const struct {
		const char *program;
		void (*work)(uint64_t);
	} known[] = { { "1f1b", pipeline }, { "splits", splits },   { "overlap", overlap },
		      { "ring", ring },	    { "experts", experts }, { "strangers", strangers },
		      { "graphs-mixed", mix_with_graphs } };

	for (size_t i = 0; i < sizeof(known) / sizeof(*known); i++)
		if (!strcmp(program, known[i].program))
			return known[i].work;
	return data_parallel;
}

static int train(const char *program)
{
	bool threads = !strcmp(program, "threads"), replays = !strcmp(program, "graphs");
	void (*work)(uint64_t) = work_of(program);
	pthread_t watching, working;
	struct comm *hidden = NULL;
	void *window;

	MUST(cuCtxSetCurrent(CONTEXT_OF(rank)));
	if (!strcmp(program, "nvls"))
		setenv("NCCL_NVLS_ENABLE", "1", 1);
	if (strstr(program, "graphs"))
		prepare_for_graphs();
	world = create("world", true);
	second = create("second", false);
	if (!strcmp(program, "spare") || work == overlap || work == ring)
		spare = create("spare", true);
	for (char name[] = "a"; !strcmp(program, "many") && *name < 'a' + 18; ++*name)
		create(name, true);
	if (!strcmp(program, "window"))
		MUST(ncclCommWindowRegister(world, &window, sizeof(window), &window, 0));
	if (!strcmp(program, "hidden")) {
		/* glibc's own dlsym goes past libcwnccl.so, as code does that links NCCL statically. */
		typeof(dlsym) *find = dlsym(dlopen("libc.so.6", RTLD_NOW), "dlsym");
		typeof(ncclCommInitRank) *init = find(dlopen("libnccl.so.2", RTLD_NOW), "ncclCommInitRank");
		MUST(init(&hidden, size, shared_id("hidden"), rank));
	}
	if (!strcmp(program, "named")) { /* as JAX and vLLM reach NCCL */
		void *nccl = dlopen("libnccl.so.2", RTLD_NOW);
		typeof(ncclCommInitRank) *init = dlsym(nccl, "ncclCommInitRank");
		typeof(ncclCommDestroy) *destroy = dlsym(nccl, "ncclCommDestroy");
		MUST(destroy(world) ?: init(&world, size, shared_id("named"), rank));
	}
	MUST(pthread_create(&watching, NULL, watchdog, NULL));
	if (threads)
		MUST(pthread_create(&working, NULL, second_thread, NULL));
	if (replays)
		only_replay();
	for (uint64_t step = 1; !replays && goes_on(world, 0); step++) {
		if (!threads)
			work(step);
		if (hidden)
			sum(hidden, ~0, step, 2);
		usleep(NAP_US / (1 + (rank + step) % size)); /* so that ranks are rarely at the same call */
		if (!rank && told("stick"))
			for (puts("stuck"); told("stick");)
				usleep(NAP_US);
		if (rank == 1 && told("late"))
			usleep(5 * NAP_US);
		learn(sum(world, ~0, step, 0));
	}
	ending = true;
	pthread_join(watching, NULL);
	if (threads)
		pthread_join(working, NULL);
	drop_graph(); /* NCCL destroys no communicator while a graph uses it */
	MUST(ncclCommDestroy(second));
	MUST(ncclCommFinalize(world) ?: ncclCommDestroy(world));
	printf("ended %d\n", rank);
	return 0;
}

int main(int argc, char **argv)
{
	int failed = 0;
	char name[20];

	if (argc != 4 && argc != 6)
		return 2;
	folder = argv[2];
	size = atoi(argv[3]);
	rank = argc == 6 ? atoi(argv[4]) : 0;
	setlinebuf(stdout);
	for (int left = argc == 6 ? atoi(argv[5]) : size; left--; rank++)
		if (!fork()) {
			snprintf(name, sizeof(name), "rank-%d", rank);
			pthread_setname_np(pthread_self(), name);
			setenv("RANK", name + strlen("rank-"), 1);
			return train(argv[1]);
		}
	for (int status; wait(&status) > 0;)
		failed |= status;
	return !!failed;
}
