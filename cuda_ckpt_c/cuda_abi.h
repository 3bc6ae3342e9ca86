/* The parts of the CUDA driver's process checkpoint ABI that we use (libcuda.so.1 on Linux).
 *
 * Source: cuda.h of CUDA 12.8 to 13.5, from which sizes and offsets were compiled. NVIDIA keeps each argument
 * at 64 bytes and lets old callers pass zero for newer fields, so one declaration serves all drivers. Bytes
 * that no version uses must be zero.
 */
#ifndef CW_CUDA_ABI_H
#define CW_CUDA_ABI_H

#include <assert.h>
#include <stddef.h>
#include <stdint.h>

/* The CUresult values that we distinguish. */
enum {
	CUDA_SUCCESS = 0,
	CUDA_ERROR_INVALID_VALUE = 1,
	CUDA_ERROR_OUT_OF_MEMORY = 2,
	CUDA_ERROR_NOT_INITIALIZED = 3,
	CUDA_ERROR_INVALID_CONTEXT = 201,
	CUDA_ERROR_OPERATING_SYSTEM = 304,
	CUDA_ERROR_ILLEGAL_STATE = 401,
	CUDA_ERROR_NOT_READY = 600,
	CUDA_ERROR_NOT_SUPPORTED = 801,
};

/* CUprocessState. The last two are new in CUDA 13.4. */
enum {
	CU_PROCESS_STATE_RUNNING,
	CU_PROCESS_STATE_LOCKED,
	CU_PROCESS_STATE_CHECKPOINTED,
	CU_PROCESS_STATE_FAILED,
	CU_PROCESS_STATE_CHECKPOINTING,
	CU_PROCESS_STATE_RESTORING,
};

enum { CU_DEVICE_ATTRIBUTE_HOST_NUMA_ID = 134, CU_MEMHOSTREGISTER_PORTABLE = 1 };

/* CUcheckpointCustomStoragePerDeviceData: all that the process has on one GPU, mapped into the caller. */
struct cw_storage_gpu {
	uint64_t address; /* a device pointer */
	size_t size;
	void *stream; /* of the caller's primary context on that GPU */
};

/* CUcheckpointCustomStorageInfo: a checkpoint or restore that has begun. The driver owns it. */
struct cw_storage {
	void *operation; /* for cuCheckpointOperationComplete */
	struct cw_storage_gpu *gpus;
	uint32_t count;
};

/* CUcheckpointLockArgs */
struct cw_lock_args {
	uint32_t timeout_ms; /* 0 waits forever */
	uint32_t reserved;
	uint64_t reserved1[7];
};

/* CUcheckpointCheckpointArgs */
struct cw_checkpoint_args {
	struct cw_storage **custom_storage; /* since 13.4; NULL: the driver keeps the memory in the process */
	uint64_t reserved[7];
};

/* CUcheckpointGpuPair */
struct cw_gpu_pair {
	uint8_t old_uuid[16], new_uuid[16];
};

/* CUcheckpointRestoreArgs */
struct cw_restore_args {
	const struct cw_gpu_pair *pairs; /* since 13.0 */
	uint32_t pair_count;
	uint32_t reserved;
	struct cw_storage **custom_storage; /* since 13.4 */
	uint64_t reserved1[5];
};

/* CUcheckpointUnlockArgs */
struct cw_unlock_args {
	uint64_t reserved[8];
};

static_assert(sizeof(struct cw_lock_args) == 64, "CUcheckpointLockArgs");
static_assert(sizeof(struct cw_checkpoint_args) == 64, "CUcheckpointCheckpointArgs");
static_assert(sizeof(struct cw_gpu_pair) == 32, "CUcheckpointGpuPair");
static_assert(sizeof(struct cw_restore_args) == 64, "CUcheckpointRestoreArgs");
static_assert(sizeof(struct cw_unlock_args) == 64, "CUcheckpointUnlockArgs");
static_assert(offsetof(struct cw_restore_args, pair_count) == 8, "gpuPairsCount");
static_assert(offsetof(struct cw_restore_args, custom_storage) == 16, "customStorageInfo_out");

#endif
