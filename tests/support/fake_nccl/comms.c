/* The life of communicators. Their memory is never freed, so a stale handle is always recognized. */
#include "inside.h"

#include <fcntl.h>
#include <sys/eventfd.h>
#include <time.h>

pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
pthread_cond_t changed = PTHREAD_COND_INITIALIZER;
static struct comm *_Atomic comms;
static const char *_Atomic last_error = "";
int fake_nccl_waits; /* how many calls of Destroy had to wait for threads */

int setting(const char *name, int otherwise)
{
	return getenv(name) ? atoi(getenv(name)) : otherwise;
}

int complain(int error, const char *why)
{
	fprintf(stderr, "fake NCCL: %s\n", last_error = strdup(why));
	return error;
}

static int alive(struct comm *comm, const char *call)
{
	for (struct comm *known = comms; known; known = known->next)
		if (known == comm && !comm->dead)
			return fake_nccl_fault(call);
	fprintf(stderr, "fake NCCL: misuse: %s on a destroyed or unknown communicator\n", call);
	return INVALID_ARGUMENT;
}

int usable(struct comm *comm, const char *call)
{
	TRY(alive(comm, call));
	if (comm->starting || comm->finalized)
		return complain(INVALID_ARGUMENT, "misuse: the communicator is not ready, or is finalized");
	return comm->error;
}

static void drain(struct comm *comm)
{
	pthread_mutex_lock(&mutex);
	pthread_cond_broadcast(&changed);
	while (comm->starting || comm->queued)
		pthread_cond_wait(&changed, &mutex);
	pthread_mutex_unlock(&mutex);
}

static void release(struct comm *comm)
{
	if (__atomic_exchange_n(&comm->aborted, true, __ATOMIC_SEQ_CST))
		return;
	eventfd_write(comm->cancel, 1);
	drain(comm);
	links_close(comm);
	close(comm->cancel);
	close(comm->file);
	comm->dead = true;
	fake_process_shares(FAKE_IMPORT, -1);
}

int started(struct comm *comm)
{
	if (!comm->blocking)
		return IN_PROGRESS;
	drain(comm);
	return comm->error;
}

static void *start(void *argument)
{
	struct comm *comm = argument;

	comm->error = links_open(comm);
	pthread_mutex_lock(&mutex);
	comm->starting = false;
	pthread_cond_broadcast(&changed);
	pthread_mutex_unlock(&mutex);
	return NULL;
}

static int create(struct comm **made, int size, unique_id id, int rank, const struct config *config)
{
	char file[] = "/dev/shm/nccl-XXXXXX";
	void *context;

	if (rank < 0 || rank >= size || size > MOST_RANKS || (config && config->magic != CONFIG_MAGIC))
		return complain(INVALID_ARGUMENT, "misuse: wrong rank, size or configuration");
	fake_cuda_call();
	fake_cuda_wait = fake_stream_wait;
	fake_process_shares(FAKE_IMPORT, 1); /* as NCCL's buffers of a neighbouring GPU */
	cuCtxGetCurrent(&context);
	struct comm *comm = malloc(sizeof(*comm));
	*comm = (struct comm){ .rank = rank, .size = size, .id = id, .device = (intptr_t)context - 1, .starting = true,
			       .door = -1,
			       .blocking = !config || config->blocking, .file = mkostemp(file, O_CLOEXEC),
			       .cancel = eventfd(0, EFD_CLOEXEC) };
	unlink(file);
	for (int peer = 0; peer < size; peer++)
		comm->links[peer] = (struct link){ .comm = comm, .fd = -1 };
	pthread_mutex_lock(&mutex);
	comm->next = comms;
	*made = comms = comm;
	pthread_mutex_unlock(&mutex);
	pthread_detach(spawn(NULL, start, comm));
	int result = group_awaits(comm) ? OK : started(comm);
	if (result && comm->blocking) {
		release(comm);
		*made = NULL;
	}
	return result;
}

int ncclGetUniqueId(unique_id *id)
{
	return fake_nccl_fault(__func__) ?: root_start(id);
}

int ncclCommInitRank(struct comm **made, int size, unique_id id, int rank)
{
	return fake_nccl_fault(__func__) ?: create(made, size, id, rank, NULL);
}

int ncclCommInitRankConfig(struct comm **made, int size, unique_id id, int rank, const struct config *config)
{
	return fake_nccl_fault(__func__) ?: create(made, size, id, rank, config);
}

int ncclCommInitRankScalable(struct comm **made, int size, int rank, int count, unique_id *ids,
			     const struct config *config)
{
	return fake_nccl_fault(__func__) ?: create(made, size, ids[0], rank, config);
}

int ncclCommInitAll(struct comm **made, int size, const int *devices)
{
	unique_id id;
	void *context;
	int error = OK;

	TRY(fake_nccl_fault(__func__) ?: ncclGetUniqueId(&id));
	cuCtxGetCurrent(&context);
	ncclGroupStart();
	for (int rank = 0; rank < size && !error; rank++)
		error = cuCtxSetCurrent(CONTEXT_OF(devices ? devices[rank] : rank)) ?: create(made + rank, size, id, rank, NULL);
	cuCtxSetCurrent(context);
	return ncclGroupEnd() ?: error;
}

int ncclCommSplit(struct comm *parent, int color, int key, struct comm **made, const struct config *config)
{
	struct {
		int color, key;
		bool first;
		unique_id id;
	} own = { .color = color, .key = key }, all[MOST_RANKS];
	int rank = 0, size = 0;

	TRY(usable(parent, __func__) ?: gather_now(parent, &own, all, sizeof(own)));
	for (int peer = 0; peer < parent->size; peer++)
		if (all[peer].color == color) {
			size++;
			rank += all[peer].key < key || (all[peer].key == key && peer < parent->rank);
		}
	if ((own.first = color >= 0 && !rank))
		TRY(ncclGetUniqueId(&own.id));
	TRY(gather_now(parent, &own, all, sizeof(own)));
	*made = NULL;
	struct config inherited = { .magic = CONFIG_MAGIC, .blocking = parent->blocking };
	for (int peer = 0; peer < parent->size; peer++)
		if (all[peer].color == color && all[peer].first) {
			int result = create(made, size, all[peer].id, rank, config ?: &inherited);
			if (result != IN_PROGRESS)
				return result;
			drain(*made); /* callers poll the parent only */
		}
	return OK;
}

static int64_t now_ms(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static void stop_threads(struct comm *comm)
{
	int period = setting("FAKE_NCCL_POLL_MS", 10);

	comm->stops_ms = comm->stops_ms ?: (now_ms() / period + 1) * period;
}

static void join_threads(struct comm *comm)
{
	stop_threads(comm);
	fake_nccl_waits += now_ms() < comm->stops_ms;
	while (now_ms() < comm->stops_ms)
		usleep(2000);
}

int ncclCommFinalize(struct comm *comm)
{
	TRY(usable(comm, __func__));
	comm->finalized = true;
	stop_threads(comm);
	return started(comm);
}

/* Collective among the processes of a host. */
int ncclCommDestroy(struct comm *comm)
{
	if (!comm)
		return OK;
	TRY(alive(comm, __func__));
	drain(comm);
	for (struct link *link = comm->links; link < comm->links + comm->size; link++)
		if (link->reading && link->neighbor) {
			struct message *bye = calloc(1, sizeof(*bye));
			bye->channel = BYE;
			link_send(link, bye);
		}
	pthread_mutex_lock(&mutex);
	for (struct link *link = comm->links; link < comm->links + comm->size; link++) {
		struct message *bye = NULL;
		while (link->reading && link->neighbor && !link->ended && !(bye = link_take(link, BYE)))
			pthread_cond_wait(&changed, &mutex);
		free(bye);
	}
	pthread_mutex_unlock(&mutex);
	join_threads(comm);
	release(comm);
	return OK;
}

int ncclCommAbort(struct comm *comm)
{
	if (comm) {
		TRY(alive(comm, __func__));
		release(comm);
	}
	return OK;
}

int ncclCommGetAsyncError(struct comm *comm, int *error)
{
	TRY(alive(comm, __func__));
	*error = comm->starting || (comm->finalized && comm->queued) ? IN_PROGRESS : comm->error;
	return OK;
}

#define QUESTION(name, field) \
	int name(struct comm *comm, int *answer) \
	{ \
		TRY(alive(comm, #name)); \
		*answer = comm->field; \
		return OK; \
	}
QUESTION(ncclCommCount, size)
QUESTION(ncclCommUserRank, rank)
QUESTION(ncclCommCuDevice, device)

int ncclCommRegister(struct comm *comm, void *buffer, size_t bytes, void **handle)
{
	TRY(usable(comm, __func__));
	*handle = memcpy(malloc(sizeof(comm)), &comm, sizeof(comm));
	return OK;
}

int ncclCommDeregister(struct comm *comm, void *handle)
{
	struct comm **owner = handle;

	TRY(alive(comm, __func__));
	if (owner && *owner != comm)
		return complain(INVALID_USAGE, "misuse: not a registration of this communicator");
	if (owner)
		*owner = NULL;
	return OK;
}

int ncclCommWindowRegister(struct comm *comm, void *buffer, size_t bytes, void **window, int flags)
{
	return ncclCommRegister(comm, buffer, bytes, window);
}

int ncclCommWindowDeregister(struct comm *comm, void *window)
{
	return ncclCommDeregister(comm, window);
}

int ncclRedOpCreatePreMulSum(int *how, void *scalar, int type, int residence, struct comm *comm)
{
	TRY(usable(comm, __func__));
	for (int i = 0; i < MOST_SCALARS; i++)
		if (!comm->scaled[i]) {
			comm->scaled[i] = true;
			memcpy(&comm->scalars[i], scalar, size_of(type));
			*how = SCALED_SUM + i;
			return OK;
		}
	return INVALID_USAGE;
}

int ncclRedOpDestroy(int how, struct comm *comm)
{
	TRY(alive(comm, __func__));
	if (how < SCALED_SUM || how >= SCALED_SUM + MOST_SCALARS || !comm->scaled[how - SCALED_SUM])
		return complain(INVALID_ARGUMENT, "misuse: not an operator of this communicator");
	comm->scaled[how - SCALED_SUM] = false;
	return OK;
}

int ncclGetVersion(int *version)
{
	*version = setting("FAKE_NCCL_VERSION", 23007);
	return OK;
}

const char *ncclGetErrorString(int error)
{
	return error ? "an error of the fake NCCL" : "no error";
}

const char *ncclGetLastError(struct comm *comm)
{
	return last_error;
}

int ncclMemAlloc(void **memory, size_t bytes)
{
	return posix_memalign(memory, 4096, bytes) ? SYSTEM_ERROR : OK;
}

int ncclMemFree(void *memory)
{
	free(memory);
	return OK;
}

int ncclCommMemStats(struct comm *comm, int which, uint64_t *bytes)
{
	*bytes = 0;
	return alive(comm, __func__);
}

#define CHECKS_ONLY(name) \
	int name(struct comm *comm) \
	{ \
		return alive(comm, #name); \
	}
CHECKS_ONLY(ncclCommRevoke)
CHECKS_ONLY(ncclCommSuspend)
CHECKS_ONLY(ncclCommResume)
CHECKS_ONLY(ncclDevCommCreate)
CHECKS_ONLY(ncclDevCommDestroy)

#define LINKS_ONLY(name) \
	int name(void) \
	{ \
		return complain(INVALID_USAGE, #name " is not modeled"); \
	}
LINKS_ONLY(ncclCommShrink)
LINKS_ONLY(ncclCommGrow)
LINKS_ONLY(ncclCommGetUniqueId)
LINKS_ONLY(ncclCommQueryProperties)
LINKS_ONLY(ncclWinGetUserPtr)
LINKS_ONLY(ncclGetPeerDevicePointer)
LINKS_ONLY(ncclGetLsaDevicePointer)
LINKS_ONLY(ncclGetLsaMultimemDevicePointer)
LINKS_ONLY(ncclGetMultimemDevicePointer)
LINKS_ONLY(ncclPutSignal)
LINKS_ONLY(ncclSignal)
LINKS_ONLY(ncclWaitSignal)
LINKS_ONLY(ncclTeamLsa)
LINKS_ONLY(ncclTeamWorld)
