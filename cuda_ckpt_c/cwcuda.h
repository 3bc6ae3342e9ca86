/* libcwcuda.so: the CUDA driver's checkpoint functions without CUDA's headers or libraries.
 *
 * Any call may hang forever or crash: make it in a process that can be killed (worker.h).
 */
#ifndef CW_CUDA_H
#define CW_CUDA_H

#include "cuda_abi.h"

#define CW_API __attribute__((visibility("default")))
#define CW_MAX_PAIRS 32

enum cw_driver_call {
	CW_PREPARE, /* cuInit: seconds on a machine with many GPUs, and needed before a restore */
	CW_THREAD,  /* value: tid of the driver's thread in the process; fails for one without CUDA */
	CW_STATE,   /* value: CU_PROCESS_STATE_* */
	CW_LOCK,
	CW_CHECKPOINT,
	CW_RESTORE,
	CW_UNLOCK,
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
};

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
