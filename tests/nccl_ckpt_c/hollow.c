/* An NCCL and a driver whose calls do nothing and reach no peer. It has what tests/support/fake_nccl lacks: a
 * configuration's strings, splits that complete later, and a function from the future. */
#include <stdio.h>
#include <stdlib.h>

#define MAGIC 0x600d

typedef struct { char bytes[128]; } unique_id;
struct comm { long magic, rank, size, device; };

static __thread long context = 1;
static struct comm **unfinished;
char hollow_names[64];
long hollow_devices; /* a digit for each communicator ever made */

int cuCtxGetCurrent(long *out) { return *out = context, 0; }
int cuCtxSetCurrent(long next) { return context = next, 0; }
int cuDevicePrimaryCtxRetain(long *out, int device) { return *out = device + 1, 0; }

static int check(struct comm *comm) { return comm->magic == MAGIC ? 0 : 4; }

static int make(struct comm **out, int size, int rank, int device)
{
	*(*out = malloc(sizeof(**out))) = (struct comm){ MAGIC, rank, size, device };
	hollow_devices = hollow_devices % 100000000 * 10 + device;
	return 0;
}

int ncclCommInitRank(struct comm **out, int size, unique_id id, int rank) { return make(out, size, rank, context - 1); }

int ncclCommInitRankConfig(struct comm **out, int size, unique_id id, int rank, char **config)
{
	snprintf(hollow_names, sizeof(hollow_names), "%s %s", config[4], config[6]);
	return ncclCommInitRank(out, size, id, rank);
}

int ncclCommInitAll(struct comm **out, int size, int *devices)
{
	for (int rank = 0; rank < size; rank++)
		make(out + rank, size, rank, devices[rank]);
	return 0;
}

int ncclCommSplit(struct comm *parent, int color, int key, struct comm **out) { return unfinished = out, 7; }
int hollow_finish_split(void) { return make(unfinished, 1, 0, 0); }
int ncclCommShrink(struct comm *parent, int *ranks, int count, struct comm **out) { return check(parent) ?: make(out, 1, 0, 0); }
int ncclCommGrow(struct comm *parent, int size, void *id, int rank, struct comm **out) { return check(parent) ?: make(out, size, 0, 0); }
int ncclCommFinalize(struct comm *comm) { return check(comm); }
int ncclCommDestroy(struct comm *comm) { return check(comm) ?: (comm->magic = 0); }
int ncclCommGetAsyncError(struct comm *comm, int *out) { return *out = check(comm); }
int ncclCommCount(struct comm *comm, int *out) { return *out = comm->size, 0; }
int ncclCommUserRank(struct comm *comm, int *out) { return *out = comm->rank, 0; }
int ncclCommCuDevice(struct comm *comm, int *out) { return *out = comm->device, 0; }
int ncclCommQueryProperties(struct comm *comm) { return check(comm); }
int ncclAllReduce(void *in, void *out, size_t count, int type, int op, struct comm *comm) { return check(comm); }
int ncclSend(void *in, size_t count, int type, int peer, struct comm *comm) { return check(comm); }
int ncclTeamCftMultimem(struct comm *comm) { return comm->magic; }
int ncclTeamCft(struct comm *comm, int mode) { return comm->magic + mode; }
int ncclSetEncryption(void) { return 0; }
int ncclGetPeerDeviceLeInfo(void) { return 0; }

/* Each keeps the arguments that our library may have to translate or could mix up. */
long hollow_arguments[3];
static int keep(struct comm *comm, long op, long root, long config)
{
	hollow_arguments[0] = op, hollow_arguments[1] = root, hollow_arguments[2] = config;
	return check(comm);
}
#define CONFIGURED(name, op, root, ...) \
	int nccl##name##Config(void *in, void *out, size_t count, int type, ##__VA_ARGS__, struct comm *comm, void *stream, \
			       long config) \
	{ \
		return keep(comm, op, root, config); \
	}
CONFIGURED(AllReduce, op, 0, int op)
CONFIGURED(ReduceScatter, op, 0, int op)
CONFIGURED(Reduce, op, root, int op, int root)
CONFIGURED(AllGather, 0, 0)
CONFIGURED(AlltoAll, 0, 0)
CONFIGURED(Broadcast, 0, root, int root)
CONFIGURED(Gather, 0, root, int root)
CONFIGURED(Scatter, 0, root, int root)
int hollow_op_error;
int ncclRedOpCreatePreMulSum(int *op) { return *op = 77, hollow_op_error; }

int ncclFromTheFuture(struct comm *comm) { return check(comm); }
int ncclGetUniqueId(unique_id *id) { return 0; }
const char *ncclGetErrorString(int error) { return "hollow"; }
int ncclGroupStart(void) { return 0; }
int ncclGroupEnd(void) { return 0; }
int ncclGroupSimulateEnd(void) { return 0; }
