/* Data calls. One thread plays the GPU: a call sends a message to each of its peers, and is done when each has sent one
 * back. Units (a lone call, or a group) that share a stream or a communicator run in order. */
#include "inside.h"

enum shape {
	REDUCES = 1,
	GATHERS = 2, /* one part from each rank */
	SCATTERS = 4, /* one part for each rank */
	FROM_ROOT = 8,
	TO_ROOT = 16,
	SENDS = 32,
	RECEIVES = 64,
};

struct call {
	int shape;
	const char *from;
	char *to;
	size_t count;
	int type, how, root;
	struct comm *comm;
	void *stream;
	uint64_t scalar, unit;
	bool posted;
	struct message *got[MOST_RANKS];
	struct call *next;
};

static struct call *queue;
static uint64_t units;
static __thread struct {
	int depth, starts;
	struct call *calls;
	struct comm *starting[4 * MOST_RANKS];
} group;

size_t size_of(int type)
{
	return (size_t[TYPES]){ 1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1 }[type];
}

#define COMBINE(T) \
	for (T *a = to, *b = from; count--; a++, b += stride) \
		*a = (how == PRODUCT ? *a * *b : how == LARGEST ? (*a > *b ? *a : *b) : \
		      how == LEAST ? (*a < *b ? *a : *b) : *a + *b) / divisor; \
	break

/* Floats of under 32 bits count as integers. */
static void combine(void *to, void *from, int stride, size_t count, int type, int how, int divisor)
{
	switch (type) {
	case INT8: COMBINE(int8_t);
	case INT32: COMBINE(int32_t);
	case UINT32: COMBINE(uint32_t);
	case INT64: COMBINE(int64_t);
	case UINT64: COMBINE(uint64_t);
	case FLOAT32: COMBINE(float);
	case FLOAT64: COMBINE(double);
	case FLOAT16:
	case BFLOAT16: COMBINE(uint16_t);
	default: COMBINE(uint8_t);
	}
}

static bool involves(const struct call *call, int peer)
{
	return call->shape < SENDS || peer == call->root;
}

static uint64_t signature(const struct call *call)
{
	return call->count * size_of(call->type) << 16 | (call->shape < SENDS ? call->shape << 8 | call->root : 0);
}

static void post(struct call *call)
{
	for (int peer = 0, shape = call->shape; peer < call->comm->size; peer++) {
		if (!involves(call, peer))
			continue;
		bool empty = shape == RECEIVES || (shape & FROM_ROOT && call->comm->rank != call->root) ||
			     (shape & TO_ROOT && peer != call->root);
		size_t bytes = empty ? 0 : call->count * size_of(call->type);
		struct message *message = malloc(sizeof(*message) + bytes);
		*message = (struct message){ NULL, shape == SENDS ? DATA : shape == RECEIVES ? READY : COLLECTIVE,
					     signature(call), bytes };
		if (bytes)
			memcpy(message->data, call->from + (shape & SCATTERS ? peer * bytes : 0), bytes);
		if (bytes && call->how >= SCALED_SUM)
			combine(message->data, &call->scalar, 0, call->count, call->type, PRODUCT, 1);
		link_send(&call->comm->links[peer], message);
	}
}

static bool answered(struct call *call)
{
	enum channel channel = call->shape == SENDS ? READY : call->shape == RECEIVES ? DATA : COLLECTIVE;
	struct comm *comm = call->comm;
	bool all = true;

	for (int peer = 0; peer < comm->size; peer++) {
		if (!involves(call, peer) || call->got[peer])
			continue;
		struct message *got = call->got[peer] = link_take(&comm->links[peer], channel);
		if (got && got->call != signature(call))
			comm->error = complain(INVALID_USAGE, "misuse: the ranks' calls don't match");
		if (!got && (comm->links[peer].ended || comm->aborted))
			comm->error = REMOTE_ERROR;
		all = all && got;
	}
	return all || comm->error;
}

static void complete(struct call *call)
{
	for (int peer = 0, size = call->comm->size; peer < size; peer++) {
		struct message *got = call->got[peer];
		bool wanted = got && got->bytes && !call->comm->error;
		if (wanted && call->shape & REDUCES && peer)
			combine(call->to, got->data, 1, call->count, call->type, call->how,
				call->how == AVERAGE && peer == size - 1 ? size : 1);
		else if (wanted)
			memcpy(call->to + (call->shape & GATHERS ? peer * got->bytes : 0), got->data, got->bytes);
		free(got);
	}
	call->comm->queued--;
	free(call);
}

static bool has_turn(const struct call *call)
{
	for (struct call *earlier = queue; earlier->unit < call->unit; earlier = earlier->next)
		if (earlier->comm == call->comm || earlier->stream == call->stream)
			return call->comm->aborted;
	return true;
}

static bool advance(void)
{
	for (struct call **at = &queue, *call; (call = *at); at = &call->next) {
		if (!call->posted && has_turn(call)) {
			call->posted = true;
			pthread_mutex_unlock(&mutex);
			post(call);
			pthread_mutex_lock(&mutex);
			return true;
		}
		if (call->posted && answered(call)) {
			*at = call->next;
			complete(call);
			pthread_cond_broadcast(&changed);
			return true;
		}
	}
	return false;
}

static void *play_gpu(void *none)
{
	pthread_setname_np(pthread_self(), "fake-gpu");
	for (pthread_mutex_lock(&mutex);;)
		if (!advance())
			pthread_cond_wait(&changed, &mutex);
	return none;
}

/* The caller holds the mutex. */
static void wait_for(uint64_t first, uint64_t last, void *stream)
{
	for (struct call *call = queue; call && call->unit <= last;)
		if (call->unit >= first && (!stream || call->stream == stream)) {
			pthread_cond_wait(&changed, &mutex);
			call = queue;
		} else {
			call = call->next;
		}
}

void fake_stream_wait(void *stream)
{
	pthread_mutex_lock(&mutex);
	wait_for(0, units, stream);
	pthread_mutex_unlock(&mutex);
}

static void append(struct call **list, struct call *calls)
{
	while (*list)
		list = &(*list)->next;
	*list = calls;
}

/* What a call has to tell that peer before they are connected, if anything. */
static enum channel greeting(const struct call *call, int peer)
{
	struct comm *comm = call->comm;
	enum channel channel = call->shape == SENDS ? CONNECT_SENDER : call->shape == RECEIVES ? CONNECT_RECEIVER : CONNECT_ALL;

	if (!comm->blocking || peer == comm->rank || !involves(call, peer) || comm->links[peer].connected[channel])
		return 0;
	return channel != CONNECT_ALL || setting("NCCL_RUNTIME_CONNECT", 1) ? channel : 0;
}

/* Blocks the caller until the peers that these calls are the first to need have come too. */
static struct call *connected(struct call *calls)
{
	struct {
		struct link *link;
		enum channel answer;
	} awaited[16 * MOST_RANKS];
	int count = 0;

	for (struct call *call = calls; call; call = call->next)
		for (int peer = 0; peer < call->comm->size; peer++) {
			enum channel channel = greeting(call, peer);
			if (!channel)
				continue;
			struct link *link = awaited[count].link = &call->comm->links[peer];
			awaited[count++].answer = channel == CONNECT_ALL ? channel : CONNECT_SENDER + CONNECT_RECEIVER - channel;
			struct message *message = calloc(1, sizeof(*message));
			link->connected[message->channel = channel] = true;
			link_send(link, message);
		}
	pthread_mutex_lock(&mutex);
	while (count--) {
		struct link *link = awaited[count].link;
		struct message *answer;
		while (!(answer = link_take(link, awaited[count].answer)) && !link->ended && !link->comm->aborted)
			pthread_cond_wait(&changed, &mutex);
		free(answer);
	}
	pthread_mutex_unlock(&mutex);
	return calls;
}

static void launch(struct call *calls, bool wait)
{
	fake_cuda_call();
	pthread_mutex_lock(&mutex);
	if (!units++)
		pthread_detach(spawn(NULL, play_gpu, NULL));
	for (struct call *call = calls; call; call = call->next) {
		call->unit = units;
		call->comm->queued++;
	}
	append(&queue, calls);
	pthread_cond_broadcast(&changed);
	if (wait || getenv("FAKE_NCCL_SYNC"))
		wait_for(units, units, NULL);
	pthread_mutex_unlock(&mutex);
}

int gather_now(struct comm *comm, const void *from, void *to, size_t bytes)
{
	struct call *call = malloc(sizeof(*call));

	*call = (struct call){ GATHERS, from, to, bytes, .comm = comm, .stream = comm };
	launch(call, true);
	return comm->error;
}

static void trace(const char *name, const struct call *call)
{
	static _Atomic long number; /* a restored job repeats calls */
	const char *folder = getenv("FAKE_NCCL_TRACE");
	char path[512];

	if (!folder || !call->count || (!call->from && !call->to))
		return;
	snprintf(path, sizeof(path), "%s/%d", folder, fake_rank());
	FILE *file = fopen(path, "ae");
	if (!file)
		abort();
	fprintf(file, "%ld %s rank=%d/%d count=%zu type=%d op=%d peer=%d\n", ++number, name, call->comm->rank,
		call->comm->size, call->count, call->type, call->how, call->root);
	fclose(file);
}

static int submit(const char *name, struct call wanted)
{
	int scalar = wanted.how - SCALED_SUM;

	TRY(usable(wanted.comm, name));
	if (wanted.type < 0 || wanted.type >= TYPES || wanted.root < 0 || wanted.root >= wanted.comm->size ||
	    scalar >= MOST_SCALARS || (scalar >= 0 && !wanted.comm->scaled[scalar]))
		return complain(INVALID_ARGUMENT, "misuse: wrong type, peer or operator");
	wanted.scalar = scalar >= 0 ? wanted.comm->scalars[scalar] : 0;
	trace(name, &wanted);
	struct call *call = memcpy(malloc(sizeof(wanted)), &wanted, sizeof(wanted));
	if (group.depth)
		append(&group.calls, call);
	else
		launch(connected(call), false);
	return OK;
}

bool group_awaits(struct comm *comm)
{
	if (group.depth)
		group.starting[group.starts++] = comm;
	return group.depth;
}

int ncclGroupStart(void)
{
	group.depth++;
	return OK;
}

int ncclGroupEnd(void)
{
	int result = OK;

	if (!group.depth)
		return complain(INVALID_USAGE, "misuse: no group is open");
	if (--group.depth)
		return OK;
	while (group.starts)
		result = started(group.starting[--group.starts]) ?: result;
	if (group.calls)
		launch(connected(group.calls), false);
	group.calls = NULL;
	return fake_nccl_fault(__func__) ?: result;
}

/* Connects, and launches nothing. But NCCL does launch the calls of a non-blocking communicator. */
int ncclGroupSimulateEnd(void *estimate)
{
	if (group.depth != 1)
		return complain(INVALID_USAGE, "misuse: the group is not the outermost");
	group.depth = 0;
	for (struct call *call = connected(group.calls), *next; call; call = next) {
		if (!call->comm->blocking)
			complain(INVALID_USAGE, "misuse: a simulation on a non-blocking communicator");
		next = call->next;
		free(call);
	}
	group.calls = NULL;
	return fake_nccl_fault(__func__);
}

#define SUBMIT(shape, from, to, how, root) \
	submit(__func__, (struct call){ shape, from, to, count, type, how, root, comm, .stream = stream })

int ncclAllReduce(const void *from, void *to, size_t count, int type, int how, struct comm *comm, void *stream)
{
	return SUBMIT(REDUCES, from, to, how, 0);
}

int ncclReduce(const void *from, void *to, size_t count, int type, int how, int root, struct comm *comm, void *stream)
{
	return SUBMIT(REDUCES | TO_ROOT, from, to, how, root);
}

int ncclReduceScatter(const void *from, void *to, size_t count, int type, int how, struct comm *comm, void *stream)
{
	return SUBMIT(REDUCES | SCATTERS, from, to, how, 0);
}

int ncclAllGather(const void *from, void *to, size_t count, int type, struct comm *comm, void *stream)
{
	return SUBMIT(GATHERS, from, to, SUM, 0);
}

int ncclGather(const void *from, void *to, size_t count, int type, int root, struct comm *comm, void *stream)
{
	return SUBMIT(GATHERS | TO_ROOT, from, to, SUM, root);
}

int ncclScatter(const void *from, void *to, size_t count, int type, int root, struct comm *comm, void *stream)
{
	return SUBMIT(SCATTERS | FROM_ROOT, from, to, SUM, root);
}

int ncclAlltoAll(const void *from, void *to, size_t count, int type, struct comm *comm, void *stream)
{
	return SUBMIT(SCATTERS | GATHERS, from, to, SUM, 0);
}

int ncclBroadcast(const void *from, void *to, size_t count, int type, int root, struct comm *comm, void *stream)
{
	return SUBMIT(FROM_ROOT, from, to, SUM, root);
}

int ncclBcast(void *buffer, size_t count, int type, int root, struct comm *comm, void *stream)
{
	return ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

int ncclSend(const void *from, size_t count, int type, int peer, struct comm *comm, void *stream)
{
	return SUBMIT(SENDS, from, NULL, SUM, peer);
}

int ncclRecv(void *to, size_t count, int type, int peer, struct comm *comm, void *stream)
{
	return SUBMIT(RECEIVES, NULL, to, SUM, peer);
}
