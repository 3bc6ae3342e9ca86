/* libcwcuda.so: the CUDA driver's checkpoint functions without CUDA's headers or libraries.
 *
 * Any call may hang forever or crash: make it in a process that can be killed (worker.h).
 */
#ifndef CW_CUDA_H
#define CW_CUDA_H

#include "cuda_abi.h"

#define CW_API __attribute__((visibility("default")))
#define CW_MAX_PAIRS 32
#define CW_CUSTOM_STORAGE_SINCE 13040 /* CUDA 13.4 */

enum cw_driver_call {
	CW_PREPARE, /* cuInit: seconds on a machine with many GPUs, and needed before a restore */
	CW_THREAD,  /* value: tid of the driver's thread in the process; fails for one without CUDA */
	CW_STATE,   /* value: CU_PROCESS_STATE_* */
	CW_LOCK,
	CW_CHECKPOINT,
	CW_RESTORE,
	CW_UNLOCK,
	CW_PIN, /* retain the contexts of the process's GPUs, allocate and pin its arenas; nothing if it has none */
	CW_CALLS,
};

struct cw_request {
	enum cw_driver_call call;
	int pid;
	uint32_t lock_ms;     /* CW_LOCK timeout, after which the process keeps running; 0 waits forever */
	uint32_t pair_count;  /* for CW_RESTORE: 0 for the same GPUs */
	struct cw_gpu_pair pairs[CW_MAX_PAIRS];
};

/* Our own result codes. */
enum {
	CW_NO_DRIVER = -1, /* there is no libcuda.so.1 */
	CW_TOO_OLD = -2,   /* the driver lacks the function; see cw_cuda_needs() */
	CW_NO_GPU = -3,    /* the driver does not show us an arena's GPU */
	CW_NO_MEMORY = -4, /* an arena can't be mapped or extended */
	CW_ARENA_LOST = -5,
	CW_ARENA_DIFFERS = -6, /* the driver names other GPUs or sizes than the arenas have */
};

/* A file in memory that holds what one process has on one GPU while it is checkpointed. */
struct cw_arena {
	int pid;
	int fd; /* -1 if all who held it have died */
	uint8_t uuid[16];
	int64_t bytes; /* how many of its bytes are GPU memory; -1 if unknown. A checkpoint sets it. */
};

/* From now on, CW_CHECKPOINT and CW_RESTORE use custom storage for the processes that have arenas here. A
 * caller may make these calls for only one of them. */
CW_API void cw_use_arenas(struct cw_arena *arenas, size_t count);

/* NULL if the process has none. */
CW_API const struct cw_arena *cw_first_arena(int pid);

/* Whether the driver has all functions that arenas need. */
CW_API int cw_cuda_has_custom_storage(void);

/* The driver's version, for example 13000 for CUDA 13.0; CW_NO_DRIVER without one. CW_SNAPSHOT_LIBCUDA names
 * a library to use instead of libcuda.so.1. */
CW_API int cw_cuda_version(void);

/* Make one call. Returns CUDA_SUCCESS, the driver's error, or one of ours. */
CW_API int cw_cuda_call(const struct cw_request *request, int *value);

/* The driver release (NVIDIA's number) that first has what a request needs. */
CW_API int cw_cuda_needs(const struct cw_request *request);

/* Name of a result, such as CUDA_ERROR_NOT_READY. */
CW_API const char *cw_cuda_name(int result);

#endif
