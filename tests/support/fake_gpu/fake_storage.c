/* A part of fake_driver.c: custom storage, and the contexts, streams and copies that it needs, after cuda.h of CUDA 13.4.
 *
 * An operation lives in its caller: if that dies, the process stays checkpointing or restoring for ever. Device N is the GPU
 * whose UUID ends with N + 1. A copy happens only when its stream is synchronized.
 *
 * Its faults: `retain` and `pin` (rank -1), `copy-out`, `copy-in`, `complete-out`, `complete-in`. The journal gets `pin -1 BYTES`, and
 * `copy-out RANK pinned` or `pageable` for each copy.
 */
#include <sys/mman.h>

#define DEVICES 8
#define ON_DEVICE (1ull << 62) /* in a device pointer, so that the caller can't use it as an address */
#define QUEUED 64

static struct device {
	int retained, queued;
	struct {
		void *to;
		const void *from;
		size_t size;
	} queue[QUEUED];
} devices[DEVICES], *current;

static struct {
	const char *at;
	size_t size;
} pinned[DEVICES * 4];
static size_t pinned_count;

static struct {
	struct cw_storage storage;
	struct cw_storage_gpu gpus[2];
	int pid, rank, out;
	char *memory;
	size_t size;
} operation;

API int cuDeviceGetCount(int *count)
{
	*count = DEVICES;
	return initialized ? CUDA_SUCCESS : CUDA_ERROR_NOT_INITIALIZED;
}

API int cuDeviceGet(int *device, int number)
{
	*device = number;
	return CUDA_SUCCESS;
}

API int cuDeviceGetUuid_v2(uint8_t *uuid, int device)
{
	memset(uuid, 0, 15);
	uuid[15] = (uint8_t)(device + 1);
	return CUDA_SUCCESS;
}

API int cuDeviceGetAttribute(int *value, int attribute, int device)
{
	*value = device % 2 ? -1 : 0;
	return attribute == CU_DEVICE_ATTRIBUTE_HOST_NUMA_ID ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

API int cuDevicePrimaryCtxRetain(struct device **context, int device)
{
	int result = fake_fault("FAKE_CUDA_FAULTS", "retain", getpid(), -1);

	*context = &devices[device];
	devices[device].retained = !result;
	return result;
}

API int cuCtxSetCurrent(struct device *context)
{
	current = context;
	return context->retained ? CUDA_SUCCESS : CUDA_ERROR_INVALID_CONTEXT;
}

API int cuMemHostRegister_v2(char *at, size_t size, unsigned int flags)
{
	char told[32];

	if (!current || !size || flags != CU_MEMHOSTREGISTER_PORTABLE)
		return current ? CUDA_ERROR_INVALID_VALUE : CUDA_ERROR_INVALID_CONTEXT;
	pinned[pinned_count].at = at;
	pinned[pinned_count++].size = size;
	snprintf(told, sizeof(told), "%zu", size);
	note("pin", -1, told);
	return fake_fault("FAKE_CUDA_FAULTS", "pin", getpid(), -1);
}

/* A device's stream is the address of its queue. */
static struct device *device_of(void *stream)
{
	return (struct device *)((char *)stream - offsetof(struct device, queue));
}

API int cuStreamGetCtx(void *stream, struct device **context)
{
	*context = device_of(stream);
	return CUDA_SUCCESS;
}

static int queue_copy(const char *host, uint64_t address, size_t size, void *stream, int out)
{
	const char *name = out ? "copy-out" : "copy-in", *kind = "pageable";
	struct device *device = device_of(stream);
	int inside = 0;

	if (device != current)
		return CUDA_ERROR_INVALID_CONTEXT;
	for (uint32_t i = 0; i < operation.storage.count; i++) {
		const struct cw_storage_gpu *gpu = &operation.gpus[i];
		inside |= gpu->stream == stream && address >= gpu->address && address + size <= gpu->address + gpu->size;
	}
	for (size_t i = 0; i < pinned_count; i++)
		if (host >= pinned[i].at && host < pinned[i].at + pinned[i].size) {
			kind = "pinned";
			inside &= host + size <= pinned[i].at + pinned[i].size;
		}
	if (!inside || device->queued == QUEUED)
		return CUDA_ERROR_INVALID_VALUE;
	note(name, operation.rank, kind);
	char *memory = (char *)(address ^ ON_DEVICE);
	device->queue[device->queued].to = out ? (char *)host : memory;
	device->queue[device->queued].from = out ? memory : host;
	device->queue[device->queued++].size = size;
	return fake_fault("FAKE_CUDA_FAULTS", name, operation.pid, operation.rank);
}

API int cuMemcpyDtoHAsync_v2(char *to, uint64_t from, size_t size, void *stream)
{
	return queue_copy(to, from, size, stream, 1);
}

API int cuMemcpyHtoDAsync_v2(uint64_t to, const char *from, size_t size, void *stream)
{
	return queue_copy(from, to, size, stream, 0);
}

API int cuStreamSynchronize(void *stream)
{
	struct device *device = device_of(stream);

	for (int i = 0; i < device->queued; i++)
		memcpy(device->queue[i].to, device->queue[i].from, device->queue[i].size);
	device->queued = 0;
	return CUDA_SUCCESS;
}

static int begin_operation(int pid, int out, struct cw_storage **told)
{
	struct fake_process process;
	char path[80];
	int fd = initialized ? memory_of(pid, &process) : -1;

	if (fd < 0)
		return CUDA_ERROR_NOT_INITIALIZED;
	close(fd);
	uint32_t count = getenv("FAKE_CUDA_TWO_GPUS") ? 2 : 1;
	struct device *first = &devices[process.gpu[15] - 1];
	if (!first->retained || !first[count - 1].retained)
		return CUDA_ERROR_INVALID_CONTEXT;
	int result = out ? ask(pid, FAKE_BEGIN_OUT, "checkpoint", 0) : ask(pid, FAKE_BEGIN_IN, "restore", 0);
	if (result)
		return result;
	snprintf(path, sizeof(path), "/proc/%d/map_files/%lx-%lx", pid, (unsigned long)GPU_MEMORY,
		 (unsigned long)GPU_MEMORY + (process.bytes + 4095) / 4096 * 4096);
	fd = open(path, O_RDWR | O_CLOEXEC);
	char *memory = mmap(NULL, process.bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
	close(fd);
	if (memory == MAP_FAILED)
		return CUDA_ERROR_OPERATING_SYSTEM;
	operation = (typeof(operation)){ { &operation, operation.gpus, count }, { { 0 } }, pid, process.rank, out, memory, process.bytes };
	size_t edges[] = { 0, count == 2 ? process.bytes / 4 * 3 : process.bytes, process.bytes };
	for (uint32_t i = 0; i < count; i++) /* the header promises no order */
		operation.gpus[out ? i : count - 1 - i] =
			(struct cw_storage_gpu){ (uint64_t)(memory + edges[i]) ^ ON_DEVICE, edges[i + 1] - edges[i], first[i].queue };
	*told = &operation.storage;
	return CUDA_SUCCESS;
}

API int cuCheckpointOperationComplete(void *handle)
{
	if (handle != &operation || !operation.storage.count)
		return CUDA_ERROR_INVALID_VALUE;
	while (operation.storage.count)
		cuStreamSynchronize(operation.gpus[--operation.storage.count].stream);
	munmap(operation.memory, operation.size);
	return operation.out ? ask(operation.pid, FAKE_COMPLETE_OUT, "complete-out", 0) :
			       ask(operation.pid, FAKE_COMPLETE_IN, "complete-in", 0);
}
