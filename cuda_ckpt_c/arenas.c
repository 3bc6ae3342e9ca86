/* Checkpoints with custom storage: the driver maps a process's GPU memory into ours, and we copy it to or from
 * arenas (docs/internals/gpu.md).
 *
 * The driver can't abort such an operation once it has begun. So whatever may fail is done before, and an
 * operation whose copy has failed is never completed: the process would go on with wrong memory.
 *
 * Arenas get transparent huge pages by MADV_COLLAPSE (Linux 6.1), unless shmem_enabled is `deny`; older
 * kernels need `advise` there. hugetlbfs is not used, because an arena must grow if the job has allocated
 * more since `pin`. The grown part is copied unpinned, as is everything by a worker that replaces a dead
 * worker.
 *
 * `pin` runs while the job runs. It retains the primary context of each of the process's GPUs, allocates the
 * arenas on the GPU's NUMA node, of the size that nvidia-smi shows, and pins them. `checkpoint` calls
 * cuCheckpointProcessCheckpoint, queues copies of 64 MiB on each GPU's stream, waits for all, and calls
 * cuCheckpointOperationComplete. `restore` and `back` do the same the other way, with
 * cuCheckpointProcessRestore.
 */
#define _GNU_SOURCE
#include "driver.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/mempolicy.h>
#include <pthread.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#ifndef MADV_COLLAPSE
#define MADV_COLLAPSE 25 /* Linux 6.1 */
#endif

#define HUGE_PAGE ((size_t)2 << 20)
#define COPY_BYTES ((size_t)64 << 20) /* users report that much larger copies into the mapping are slower */
#define MAX_GPUS CW_MAX_PAIRS
#define MAX_NODES 1024
#define LONG_BITS (8 * (int)sizeof(long))

struct mapping {
	char *at;
	size_t size;
};

/* An arena as this process has it. */
struct open_arena {
	struct cw_arena *arena;
	void *context;
	int node;             /* the NUMA node next to the GPU, or -1 */
	struct mapping whole; /* all that the file had when it was opened */
	struct mapping more;  /* what follows, if the process has outgrown that; never pinned */
};

static struct cw_arena *table;
static size_t table_size;
static struct open_arena opened[MAX_GPUS]; /* a worker serves one process */
static size_t opened_count;

static struct {
	int (*device_count)(int *);
	int (*device)(int *, int);
	int (*uuid)(uint8_t *, int);
	int (*attribute)(int *, int, int);
	int (*retain)(void **, int);
	int (*set_context)(void *);
	int (*pin)(void *, size_t, unsigned int);
	int (*stream_context)(void *, void **);
	int (*copy_out)(void *, uint64_t, size_t, void *);
	int (*copy_in)(uint64_t, const void *, size_t, void *);
	int (*synchronize)(void *);
	int (*checkpoint)(int, struct cw_checkpoint_args *);
	int (*restore)(int, struct cw_restore_args *);
	int (*complete)(void *);
} cuda;

/* The names are those to which cuda.h maps the functions; without `_v2`, some have 32-bit sizes. */
int cw_cuda_has_custom_storage(void)
{
#define FIND(field, name) (cuda.field = cw_driver_function(name))
	return cw_cuda_version() >= CW_CUSTOM_STORAGE_SINCE && FIND(device_count, "cuDeviceGetCount") &&
	       FIND(device, "cuDeviceGet") && FIND(uuid, "cuDeviceGetUuid_v2") &&
	       FIND(attribute, "cuDeviceGetAttribute") && FIND(retain, "cuDevicePrimaryCtxRetain") &&
	       FIND(set_context, "cuCtxSetCurrent") && FIND(pin, "cuMemHostRegister_v2") &&
	       FIND(stream_context, "cuStreamGetCtx") && FIND(copy_out, "cuMemcpyDtoHAsync_v2") &&
	       FIND(copy_in, "cuMemcpyHtoDAsync_v2") && FIND(synchronize, "cuStreamSynchronize") &&
	       FIND(checkpoint, "cuCheckpointProcessCheckpoint") && FIND(restore, "cuCheckpointProcessRestore") &&
	       FIND(complete, "cuCheckpointOperationComplete");
#undef FIND
}

void cw_use_arenas(struct cw_arena *arenas, size_t count)
{
	table = arenas;
	table_size = count;
}

const struct cw_arena *cw_first_arena(int pid)
{
	for (size_t i = 0; i < table_size; i++)
		if (table[i].pid == pid)
			return &table[i];
	return NULL;
}

static size_t round_up(size_t size, size_t unit)
{
	return (size + unit - 1) / unit * unit;
}

/* Map a part of a file at an address that allows huge pages. */
static int map(struct mapping *mapping, int fd, size_t offset, size_t size)
{
	if (!size)
		return 0;
	size = round_up(size, (size_t)getpagesize());
	char *room = mmap(NULL, size + HUGE_PAGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
	if (room == MAP_FAILED)
		return CW_NO_MEMORY;
	char *at = room + (round_up((uintptr_t)room, HUGE_PAGE) - (uintptr_t)room);
	if (mmap(at, size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, fd, (off_t)offset) == MAP_FAILED)
		return CW_NO_MEMORY;
	madvise(at, size, MADV_DONTDUMP); /* the job's secrets, and many gigabytes */
	*mapping = (struct mapping){ at, size };
	return 0;
}

static int find_device(const uint8_t *wanted, int *device)
{
	uint8_t uuid[16];
	int count = 0, result = cuda.device_count(&count);

	for (int i = 0; !result && i < count; i++)
		if (!(result = cuda.device(device, i)) && !(result = cuda.uuid(uuid, *device)) &&
		    !memcmp(uuid, wanted, sizeof(uuid)))
			return 0;
	return result ? result : CW_NO_GPU;
}

static int open_arena(struct open_arena *one, struct cw_arena *arena)
{
	struct stat file;
	int device, result;

	*one = (struct open_arena){ .arena = arena };
	if (fstat(arena->fd, &file))
		return CW_ARENA_LOST;
	if ((result = find_device(arena->uuid, &device)) || (result = cuda.retain(&one->context, device)))
		return result;
	if (cuda.attribute(&one->node, CU_DEVICE_ATTRIBUTE_HOST_NUMA_ID, device))
		one->node = -1;
	return map(&one->whole, arena->fd, 0, (size_t)file.st_size);
}

static int open_arenas(int pid)
{
	size_t count = 0;

	if (opened_count)
		return 0;
	if (!cw_cuda_has_custom_storage())
		return CW_TOO_OLD;
	for (size_t i = 0; i < table_size; i++) {
		if (table[i].pid != pid)
			continue;
		int result = count < MAX_GPUS ? open_arena(&opened[count++], &table[i]) : CUDA_ERROR_INVALID_VALUE;
		if (result)
			return result;
	}
	opened_count = count;
	return count ? cuda.set_context(opened[0].context) : CW_ARENA_LOST;
}

/* Give an arena its pages, and keep what it holds. Node and page size are only wishes. */
static void *allocate(void *which)
{
	const struct open_arena *one = which;
	char *at = one->whole.at;
	size_t size = one->whole.size, page = (size_t)getpagesize();

	if (one->node >= 0 && one->node < MAX_NODES) {
		unsigned long nodes[MAX_NODES / LONG_BITS] = { 0 };
		nodes[one->node / LONG_BITS] = 1ul << one->node % LONG_BITS;
		syscall(SYS_mbind, at, size, MPOL_PREFERRED, nodes, MAX_NODES + 1, 0);
	}
	madvise(at, size, MADV_HUGEPAGE);
	for (size_t done = 0; done < size; done += HUGE_PAGE) {
		size_t part = size - done < HUGE_PAGE ? size - done : HUGE_PAGE;
		/* Most systems set shmem_enabled to `never`, which MADV_COLLAPSE ignores. It needs one page
		 * in the range, and takes the node from it (mm/khugepaged.c). */
		(void)*(volatile char *)(at + done);
		if (part < HUGE_PAGE || madvise(at + done, part, MADV_COLLAPSE))
			for (size_t small = page; small < part; small += page)
				(void)*(volatile char *)(at + done + small);
	}
	return NULL;
}

int cw_arenas_pin(int pid)
{
	pthread_t threads[MAX_GPUS];
	size_t started = 0;
	int result = open_arenas(pid);

	for (size_t i = 0; !result && i < opened_count; i++)
		if (pthread_create(&threads[started], NULL, allocate, &opened[i]))
			allocate(&opened[i]);
		else
			started++;
	while (started)
		pthread_join(threads[--started], NULL);
	for (size_t i = 0; !result && i < opened_count; i++)
		if (opened[i].whole.size && !(result = cuda.set_context(opened[i].context)))
			result = cuda.pin(opened[i].whole.at, opened[i].whole.size, CU_MEMHOSTREGISTER_PORTABLE);
	return result;
}

/* The driver names a GPU only by a stream of its primary context. */
static int find_arena(const struct cw_storage_gpu *gpu, struct open_arena **found)
{
	void *context = NULL;
	int result = cuda.stream_context(gpu->stream, &context);

	for (size_t i = 0; !result && i < opened_count; i++)
		if (opened[i].context == context) {
			*found = &opened[i];
			return 0;
		}
	return result ? result : CW_ARENA_DIFFERS;
}

/* Make `size` bytes of the arena accessible. Only a checkpoint may extend the file. */
static int reach(struct open_arena *one, size_t size, int out)
{
	struct cw_arena *arena = one->arena;
	struct stat file;

	if (fstat(arena->fd, &file))
		return CW_ARENA_LOST;
	if (!out && (size > (size_t)file.st_size || (arena->bytes >= 0 && size != (size_t)arena->bytes)))
		return CW_ARENA_DIFFERS;
	while (size > (size_t)file.st_size && fallocate(arena->fd, 0, file.st_size, (off_t)size - file.st_size))
		if (errno != EINTR)
			return CW_NO_MEMORY;
	if (size <= one->whole.size + one->more.size)
		return 0;
	return map(&one->more, arena->fd, one->whole.size, size - one->whole.size);
}

/* Queue the copy of a GPU's bytes from `begin` to `end`, which `host` has from its start. */
static int queue(const struct cw_storage_gpu *gpu, char *host, size_t begin, size_t end, int out)
{
	int result = 0;

	for (size_t at = begin; !result && at < end; at += COPY_BYTES) {
		size_t size = end - at < COPY_BYTES ? end - at : COPY_BYTES;
		result = out ? cuda.copy_out(host + (at - begin), gpu->address + at, size, gpu->stream) :
			       cuda.copy_in(gpu->address + at, host + (at - begin), size, gpu->stream);
	}
	return result;
}

/* Queue the copies of all GPUs, so that they run at the same time; then wait for them, and complete the
 * operation. */
static int copy_and_complete(const struct cw_storage *storage, int out)
{
	struct open_arena *arenas[MAX_GPUS];
	char used[MAX_GPUS] = { 0 };
	int result;

	if (!storage || storage->count > opened_count)
		return CW_ARENA_DIFFERS;
	for (uint32_t i = 0; i < storage->count; i++) {
		const struct cw_storage_gpu *gpu = &storage->gpus[i];

		if ((result = find_arena(gpu, &arenas[i])) || (result = reach(arenas[i], gpu->size, out)))
			return result;
		const struct open_arena *one = arenas[i];
		size_t first = gpu->size < one->whole.size ? gpu->size : one->whole.size;
		if (used[one - opened]++)
			return CW_ARENA_DIFFERS;
		if ((result = cuda.set_context(one->context)) || (result = queue(gpu, one->whole.at, 0, first, out)) ||
		    (result = queue(gpu, one->more.at, first, gpu->size, out)))
			return result;
	}
	for (uint32_t i = 0; i < storage->count; i++) {
		if ((result = cuda.set_context(arenas[i]->context)) || (result = cuda.synchronize(storage->gpus[i].stream)))
			return result;
		arenas[i]->arena->bytes = (int64_t)storage->gpus[i].size;
	}
	for (size_t i = 0; i < opened_count; i++) {
		if (!used[i] && !out && opened[i].arena->bytes > 0)
			return CW_ARENA_DIFFERS;
		if (!used[i])
			opened[i].arena->bytes = 0;
	}
	return cuda.complete(storage->operation);
}

int cw_arenas_checkpoint(int pid)
{
	struct cw_storage *storage = NULL;
	struct cw_checkpoint_args args = { .custom_storage = &storage };
	int result;

	if ((result = open_arenas(pid)) || (result = cuda.checkpoint(pid, &args)))
		return result;
	return copy_and_complete(storage, 1);
}

int cw_arenas_restore(int pid, struct cw_restore_args *args)
{
	struct cw_storage *storage = NULL;
	struct cw_restore_args with_storage = *args;
	int result;

	with_storage.custom_storage = &storage;
	if ((result = open_arenas(pid)) || (result = cuda.restore(pid, &with_storage)))
		return result;
	return copy_and_complete(storage, 0);
}
