#include "driver.h"

#include <dlfcn.h>
#include <stdlib.h>

#define PAIRS_SINCE 13000 /* CUDA 13.0: GPUs may be exchanged */

enum { DRIVER_CHECKPOINT = 570, DRIVER_PAIRS = 580, DRIVER_CUSTOM_STORAGE = 615 };

static void *library(void)
{
	static void *handle;
	const char *path = getenv("CW_SNAPSHOT_LIBCUDA");

	if (!handle)
		handle = dlopen(path && *path ? path : "libcuda.so.1", RTLD_NOW | RTLD_LOCAL);
	return handle;
}

/* Symbols are looked up one by one: an older driver has some of them. */
void *cw_driver_function(const char *name)
{
	return library() ? dlsym(library(), name) : NULL;
}

int cw_cuda_version(void)
{
	int (*version)(int *) = cw_driver_function("cuDriverGetVersion");
	int found = 0;

	return version && !version(&found) ? found : CW_NO_DRIVER;
}

static int initialized;

static int prepare(void)
{
	int (*init)(unsigned int) = cw_driver_function("cuInit");
	int result = initialized ? CUDA_SUCCESS : init ? init(0) : CW_TOO_OLD;

	initialized = !result;
	return result;
}

static int restore(int pid, const struct cw_request *request)
{
	int (*call)(int, struct cw_restore_args *) = cw_driver_function("cuCheckpointProcessRestore");
	struct cw_restore_args args = { .pair_count = request->pair_count };

	if (!call || (request->pair_count && cw_cuda_version() < PAIRS_SINCE))
		return CW_TOO_OLD;
	if (request->pair_count)
		args.pairs = request->pairs;
	/* Without it, and without persistence mode, the driver kills the process (NVIDIA/cuda-checkpoint#25). */
	int result = prepare();
	if (result)
		return result;
	return cw_first_arena(pid) ? cw_arenas_restore(pid, &args) : call(pid, &args);
}

static int once(const struct cw_request *request, int *value)
{
	int pid = request->pid, result;

	switch (request->call) {
	case CW_PREPARE:
		return prepare();
	case CW_THREAD:
	case CW_STATE: {
		int (*call)(int, int *) = cw_driver_function(request->call == CW_STATE ? "cuCheckpointProcessGetState" :
											 "cuCheckpointProcessGetRestoreThreadId");
		return call ? call(pid, value) : CW_TOO_OLD;
	}
	case CW_LOCK: {
		int (*call)(int, struct cw_lock_args *) = cw_driver_function("cuCheckpointProcessLock");
		struct cw_lock_args args = { .timeout_ms = request->lock_ms };
		return call ? call(pid, &args) : CW_TOO_OLD;
	}
	case CW_PIN:
		if (!cw_first_arena(pid))
			return CUDA_SUCCESS;
		return (result = prepare()) ? result : cw_arenas_pin(pid);
	case CW_CHECKPOINT: {
		if (cw_first_arena(pid))
			return (result = prepare()) ? result : cw_arenas_checkpoint(pid);
		int (*call)(int, struct cw_checkpoint_args *) = cw_driver_function("cuCheckpointProcessCheckpoint");
		struct cw_checkpoint_args args = { 0 };
		return call ? call(pid, &args) : CW_TOO_OLD;
	}
	case CW_RESTORE:
		return restore(pid, request);
	case CW_UNLOCK: {
		int (*call)(int, struct cw_unlock_args *) = cw_driver_function("cuCheckpointProcessUnlock");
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
	if (cw_first_arena(request->pid))
		return DRIVER_CUSTOM_STORAGE;
	return request->call == CW_RESTORE && request->pair_count ? DRIVER_PAIRS : DRIVER_CHECKPOINT;
}

const char *cw_cuda_name(int result)
{
	int (*name)(int, const char **) = cw_driver_function("cuGetErrorName");
	const char *found = NULL;

	switch (result) {
	case CW_NO_DRIVER:
		return "no libcuda.so.1";
	case CW_TOO_OLD:
		return "driver too old";
	case CW_NO_GPU:
		return "found no such GPU";
	case CW_NO_MEMORY:
		return "found no host memory for the arena";
	case CW_ARENA_LOST:
		return "found no arena: all its holders have died";
	case CW_ARENA_DIFFERS:
		return "found other GPUs or sizes than the arenas'";
	}
	return name && !name(result, &found) && found ? found : "unknown CUDA error";
}
