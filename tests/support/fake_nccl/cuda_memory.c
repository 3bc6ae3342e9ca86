/* cuda.c with memory on the fake GPU, for the job of `cw-snapshot gpu-check`. */
#include "inside.h"

#include <sys/mman.h>

#undef GPU_BYTES
#define GPU_BYTES (17 << 20)
#include "cuda.c"

int cuInit(unsigned int flags)
{
	fake_cuda_call();
	return OK;
}

int cuDeviceGet(int *device, int number)
{
	*device = number;
	return OK;
}

int cuDevicePrimaryCtxRetain(void **context, int device)
{
	*context = CONTEXT_OF(0);
	return OK;
}

int cuMemAlloc_v2(void **address, size_t size)
{
	static size_t used;

	*address = (char *)GPU_MEMORY + used;
	used += size;
	return used <= GPU_BYTES ? OK : 2;
}

int cuMemcpyHtoD_v2(char *to, const char *from, size_t size)
{
	pthread_mutex_lock(&fake_calls);
	memcpy(to, from, size);
	pthread_mutex_unlock(&fake_calls);
	return OK;
}

/* A fault of this call flips bits and reports success. */
int cuMemcpyDtoH_v2(char *to, const char *from, size_t size)
{
	cuMemcpyHtoD_v2(to, from, size);
	to[size - 1] ^= (char)fake_nccl_fault(__func__);
	return OK;
}
