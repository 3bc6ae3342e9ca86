/* What test jobs call in the stand-ins for libnccl.so.2 and libcuda.so.1. */
#ifndef FAKE_NCCL_API_H
#define FAKE_NCCL_API_H

#include <stddef.h>
#include <stdint.h>

enum { OK, SYSTEM_ERROR = 2, INVALID_ARGUMENT = 4, INVALID_USAGE, REMOTE_ERROR, IN_PROGRESS };
enum { INT8, UINT8, INT32, UINT32, INT64, UINT64, FLOAT16, FLOAT32, FLOAT64, BFLOAT16, TYPES = 12 };
enum { SUM, PRODUCT, LARGEST, LEAST, AVERAGE, SCALED_SUM };

#define CONFIG_MAGIC 0xcafebeef
#define CAPTURING_STREAM ((void *)0xca97)
#define CONTEXT_OF(device) ((void *)(intptr_t)((device) + 1))
#define GPU_BYTES 65536

struct comm;
typedef struct {
	char bytes[128];
} unique_id;

/* The start of ncclConfig_t. */
struct config {
	size_t size;
	unsigned int magic, version;
	int blocking;
};

int ncclGetUniqueId(unique_id *id);
int ncclCommInitRank(struct comm **made, int size, unique_id id, int rank);
int ncclCommInitRankConfig(struct comm **made, int size, unique_id id, int rank, const struct config *config);
int ncclCommSplit(struct comm *parent, int color, int key, struct comm **made, const struct config *config);
int ncclCommFinalize(struct comm *comm);
int ncclCommDestroy(struct comm *comm);
int ncclCommAbort(struct comm *comm);
int ncclCommGetAsyncError(struct comm *comm, int *error);
int ncclCommCount(struct comm *comm, int *size);
int ncclCommUserRank(struct comm *comm, int *rank);
int ncclCommCuDevice(struct comm *comm, int *device);
int ncclCommRegister(struct comm *comm, void *buffer, size_t bytes, void **handle);
int ncclCommDeregister(struct comm *comm, void *handle);
int ncclCommWindowRegister(struct comm *comm, void *buffer, size_t bytes, void **window, int flags);
int ncclGroupStart(void);
int ncclGroupEnd(void);
int ncclAllReduce(const void *from, void *to, size_t count, int type, int how, struct comm *comm, void *stream);
int ncclAllGather(const void *from, void *to, size_t count, int type, struct comm *comm, void *stream);
int ncclBcast(void *buffer, size_t count, int type, int root, struct comm *comm, void *stream);
int ncclSend(const void *from, size_t count, int type, int peer, struct comm *comm, void *stream);
int ncclRecv(void *to, size_t count, int type, int peer, struct comm *comm, void *stream);

int cuCtxGetCurrent(void **context);
int cuCtxSetCurrent(void *context);

/* Waits for the work queued on a stream so far; NULL: on all. */
void fake_stream_wait(void *stream);
/* Any CUDA call: the first makes this a CUDA process, and each waits while the driver has locked it. */
void fake_cuda_call(void);

#endif
