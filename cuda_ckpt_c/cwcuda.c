#include "cwcuda.h"

#include <dlfcn.h>
#include <stdlib.h>

#define PAIRS_SINCE 13000 /* CUDA 13.0: GPUs may be exchanged */

enum { DRIVER_CHECKPOINT = 570, DRIVER_PAIRS = 580 };

static void *library(void)
{
	static void *handle;
	const char *path = getenv("CW_SNAPSHOT_LIBCUDA");

	if (!handle)
		handle = dlopen(path && *path ? path : "libcuda.so.1", RTLD_NOW | RTLD_LOCAL);
	return handle;
}

/* Symbols are looked up one by one: an older driver has some of them. */
static void *function(const char *name)
{
	return library() ? dlsym(library(), name) : NULL;
}

int cw_cuda_version(void)
{
	int (*version)(int *) = function("cuDriverGetVersion");
	int found = 0;

	return version && !version(&found) ? found : CW_NO_DRIVER;
}

static int initialized;

static int prepare(void)
{
	int (*init)(unsigned int) = function("cuInit");
	int result = initialized ? CUDA_SUCCESS : init ? init(0) : CW_TOO_OLD;

	initialized = !result;
	return result;
}

static int restore(int pid, const struct cw_request *request)
{
	int (*call)(int, struct cw_restore_args *) = function("cuCheckpointProcessRestore");
	struct cw_restore_args args = { .pair_count = request->pair_count };

	if (!call || (request->pair_count && cw_cuda_version() < PAIRS_SINCE))
		return CW_TOO_OLD;
	if (request->pair_count)
		args.pairs = request->pairs;
	/* Without it, and without persistence mode, the driver kills the process (NVIDIA/cuda-checkpoint#25). */
	int result = prepare();
	return result ? result : call(pid, &args);
}

static int once(const struct cw_request *request, int *value)
{
	int pid = request->pid;

	switch (request->call) {
	case CW_PREPARE:
		return prepare();
	case CW_THREAD:
	case CW_STATE: {
		int (*call)(int, int *) = function(request->call == CW_STATE ? "cuCheckpointProcessGetState" :
									       "cuCheckpointProcessGetRestoreThreadId");
		return call ? call(pid, value) : CW_TOO_OLD;
	}
	case CW_LOCK: {
		int (*call)(int, struct cw_lock_args *) = function("cuCheckpointProcessLock");
		struct cw_lock_args args = { .timeout_ms = request->lock_ms };
		return call ? call(pid, &args) : CW_TOO_OLD;
	}
	case CW_CHECKPOINT: {
		int (*call)(int, struct cw_checkpoint_args *) = function("cuCheckpointProcessCheckpoint");
		struct cw_checkpoint_args args = { 0 };
		return call ? call(pid, &args) : CW_TOO_OLD;
	}
	case CW_RESTORE:
		return restore(pid, request);
	case CW_UNLOCK: {
		int (*call)(int, struct cw_unlock_args *) = function("cuCheckpointProcessUnlock");
		struct cw_unlock_args args = { 0 };
		return call ? call(pid, &args) : CW_TOO_OLD;
	}
	default:
		return CUDA_ERROR_INVALID_VALUE;
	}
}

int cw_cuda_call(const struct cw_request *request, int *value)
{
	*value = 0;
	if (!library())
		return CW_NO_DRIVER;
	int result = once(request, value);
	/* cuda.h lets every call return this, and does not say whose cuInit is missing: ours takes
	 * seconds. */
	if (result == CUDA_ERROR_NOT_INITIALIZED && !initialized && !prepare())
		result = once(request, value);
	return result;
}

int cw_cuda_needs(const struct cw_request *request)
{
	return request->call == CW_RESTORE && request->pair_count ? DRIVER_PAIRS : DRIVER_CHECKPOINT;
}

const char *cw_cuda_name(int result)
{
	int (*name)(int, const char **) = function("cuGetErrorName");
	const char *found = NULL;

	if (result == CW_NO_DRIVER)
		return "no libcuda.so.1";
	if (result == CW_TOO_OLD)
		return "driver too old";
	return name && !name(result, &found) && found ? found : "unknown CUDA error";
}
