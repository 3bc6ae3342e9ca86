/* As much of libcudart.so.13 as torch needs to drive NCCL. What is not here succeeds and does nothing, kernels too.
 *
 * Device memory is host memory. Only NCCL's work is asynchronous, and whatever touches memory waits for all of it.
 * Offsets and numbers are those of CUDA 13.0's driver_types.h.
 */
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

enum { GPUS = 8, VERSION = 13000, OUT_OF_MEMORY = 2, NOT_READY = 600, THREADS = 1024, ALIGNMENT = 512 };

/* From tests/support/fake_nccl. */
void fake_cuda_call(void); /* waits while the driver has locked the process */
void fake_stream_wait(void *stream);

static _Thread_local int current;

static int answer(int *to, int value)
{
	*to = value;
	return 0;
}

static int new_handle(void **to)
{
	*to = calloc(1, sizeof(atomic_int));
	return *to ? 0 : OUT_OF_MEMORY;
}

int cudaGetDeviceProperties(char *properties)
{
	static const struct {
		int offset, value;
	} fields[] = {
		{ 288, 1 << 30 }, /* totalGlobalMem */
		{ 296, 48 << 10 }, /* sharedMemPerBlock */
		{ 308, 32 }, /* warpSize */
		{ 320, THREADS }, /* maxThreadsPerBlock */
		{ 324, THREADS }, { 328, THREADS }, { 332, 64 }, /* maxThreadsDim */
		{ 336, INT32_MAX }, { 340, 65535 }, { 344, 65535 }, /* maxGridSize */
		{ 360, 8 }, /* major */
		{ 384, 4 }, /* multiProcessorCount */
		{ 604, 2 * THREADS }, /* maxThreadsPerMultiProcessor */
	};

	strcpy(memset(properties, 0, 1008), "Fake 1");
	for (size_t i = 0; i < sizeof fields / sizeof *fields; i++)
		memcpy(properties + fields[i].offset, &fields[i].value, sizeof(int));
	return 0;
}

int cudaMalloc(void **memory, size_t bytes)
{
	return posix_memalign(memory, ALIGNMENT, bytes) ? OUT_OF_MEMORY : 0;
}

int cudaStreamSynchronize(void)
{
	fake_cuda_call();
	fake_stream_wait(NULL); /* all, because we don't follow which stream waits for which */
	return 0;
}

int cudaEventRecord(atomic_int *pending)
{
	*pending = 1;
	return 0;
}

/* Not ready at first, so that torch's watchdog goes on calling ncclCommGetAsyncError during a take. */
int cudaEventQuery(atomic_int *pending)
{
	fake_cuda_call();
	return atomic_exchange(pending, 0) ? NOT_READY : 0;
}

int cudaEventSynchronize(atomic_int *pending)
{
	*pending = 0;
	return cudaStreamSynchronize();
}

int cudaFree(void *memory)
{
	cudaStreamSynchronize();
	free(memory);
	return 0;
}

/* Shared memory, as the driver's: /proc/PID/maps shows it as `/dev/zero (deleted)`. Its size is in front. */
int cudaHostAlloc(void **memory, size_t bytes)
{
	size_t *start = mmap(NULL, ALIGNMENT + bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);

	if (start == MAP_FAILED)
		return OUT_OF_MEMORY;
	*start = ALIGNMENT + bytes;
	*memory = (char *)start + ALIGNMENT;
	return 0;
}

int cudaFreeHost(char *memory)
{
	cudaStreamSynchronize();
	return memory ? munmap(memory - ALIGNMENT, *(size_t *)(memory - ALIGNMENT)) : 0;
}

int cudaMemcpy(void *to, const void *from, size_t bytes)
{
	cudaStreamSynchronize();
	memmove(to, from, bytes);
	return 0;
}

int cudaMemset(void *memory, int value, size_t bytes)
{
	cudaStreamSynchronize();
	memset(memory, value, bytes);
	return 0;
}

int cudaDeviceGetStreamPriorityRange(int *least, int *greatest)
{
	*least = 0;
	return answer(greatest, -3);
}

/* Trailing arguments that don't matter are left out. */
int cudaMemcpyAsync(void *to, const void *from, size_t bytes) { return cudaMemcpy(to, from, bytes); }
int cudaMemsetAsync(void *memory, int value, size_t bytes) { return cudaMemset(memory, value, bytes); }
int cudaDeviceSynchronize(void) { return cudaStreamSynchronize(); }
int cudaEventRecordWithFlags(atomic_int *event) { return cudaEventRecord(event); }
int cudaEventDestroy(void *event) { return free(event), 0; }
int cudaGetDeviceCount(int *count) { return answer(count, GPUS); }
int cudaGetDevice(int *device) { return answer(device, current); }
int cudaSetDevice(int device) { return answer(&current, device); }
int cudaDriverGetVersion(int *version) { return answer(version, VERSION); }
int cudaRuntimeGetVersion(int *version) { return answer(version, VERSION); }
int cudaDeviceGetAttribute(int *value) { return answer(value, 0); }
int cudaPointerGetAttributes(int *type) { return answer(type, 0); }
int cudaStreamIsCapturing(void *stream, int *status) { return answer(status, 0); }
int cudaStreamGetCaptureInfo(void *stream, int *status) { return answer(status, 0); }
int cudaStreamCreateWithPriority(void **stream) { return new_handle(stream); }
int cudaEventCreateWithFlags(void **event) { return new_handle(event); }
const char *cudaGetErrorString(void) { return "an error of the fake libcudart"; }
