/* The fake driver's part inside a CUDA process.
 *
 * A forked child is no CUDA process, and has no GPU memory. It inherits what users' listings show (lsof in
 * NVIDIA/cuda-checkpoint#28, /proc/PID/maps and strace in crash reports), and what NVIDIA's open kernel modules leave to it:
 *
 *   descriptors       a dozen or more, all closed on exec
 *   /dev/nvidiaN      shared mappings of the GPU's registers and memory (VM_IO): not to be read
 *   /dev/nvidiactl    shared mappings of host memory
 *   /dev/nvidia-uvm   a shared mapping with VM_DONTCOPY: not inherited
 *   a unix socket     `@cuda-uvmfd-…`, which listens, and outlasts a checkpoint (ai-dynamo/snapshot#167)
 *   pinned memory     shared mappings named `/dev/zero (deleted)`: cudaHostAlloc in tests/support/fake_cudart
 *
 * No device of a machine without a GPU can be mapped, so regular files play that part (tests/support/fake_gpu/__init__.py, `mapped`).
 * Unless FAKE_CUDA_MAPPED names them, the process has one descriptor, no socket, and maps no device.
 *
 * GPU memory is a memfd, and so counts in the process's cgroup. Real GPU memory counts in none. For that, FAKE_CUDA_MEMORY
 * names a file on a tmpfs that somebody else has filled.
 *
 * The driver's thread needs the locks of the allocator and the loader: libcuda imports malloc, free and dlopen.
 *
 * Shared GPU memory fails as gVisor's authors measured on driver 610, and a user on 595. The lock always succeeds.
 *
 *   an export                                    does no harm
 *   an import, mapped or not                     the checkpoint succeeds; every restore returns "invalid argument"
 *   a multicast object, an import by legacy IPC  the checkpoint never returns (NVIDIA/nccl#2340)
 */
#define _GNU_SOURCE
#include "cuda_abi.h"
#include "fake.h"

#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <link.h>
#include <malloc.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

#define FAKE_MAPPINGS ((char *)FAKE_AT - (16 << 20))
#define FAKE_MAPPING (2 << 20)

static volatile struct fake_process *self;
static unsigned int nap_us;
static const char *device;
static char numbered_device[32];
static int numbered;
static uint64_t *host_copy;
static int descriptors[12], opened;
static int checkpointed_with_imports;
pthread_mutex_t fake_calls = PTHREAD_MUTEX_INITIALIZER;
void (*fake_at_checkpoint)(void);

static void (*checkpoint_nvml)(int is_checkpointed);

static void must(int ok, const char *what)
{
	if (!ok) {
		perror(what);
		abort();
	}
}

static void reserve_addresses(void *at, size_t size)
{
	must(mmap(at, size, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED | MAP_NORESERVE, -1, 0) != MAP_FAILED,
	     "mmap");
}

static void map_device(const char *name, const char *suffix, char *at, int protection)
{
	char path[256];

	snprintf(path, sizeof(path), "/dev/%s%s", name, suffix);
	int fd = open(path, O_RDWR | O_CLOEXEC);
	must(fd >= 0 && mmap(at, FAKE_MAPPING, protection, MAP_SHARED | MAP_FIXED, fd, 0) != MAP_FAILED, path);
	close(fd);
}

/* The driver checkpoints NVML with CUDA (tests/support/real_nccl/nvml.c). */
static void find_nvml(void)
{
	void *nvml = dlopen("libnvidia-ml.so.1", RTLD_LAZY | RTLD_NOLOAD);

	checkpoint_nvml = nvml ? dlsym(nvml, "fake_nvml_checkpoint") : NULL;
}

static void open_devices(void)
{
	const char *suffix = getenv("FAKE_CUDA_MAPPED");

	if (checkpoint_nvml)
		checkpoint_nvml(0);
	for (opened = 0; opened < (suffix ? 12 : 1); opened++) {
		descriptors[opened] = open(device, O_RDWR | O_CLOEXEC);
		must(descriptors[opened] >= 0, device);
	}
	if (!suffix)
		return;
	map_device("nvidiactl", suffix, FAKE_MAPPINGS, PROT_READ | PROT_WRITE);
	map_device("nvidia0", suffix, FAKE_MAPPINGS + FAKE_MAPPING, PROT_READ | PROT_WRITE);
	map_device("nvidia0", suffix, FAKE_MAPPINGS + 2 * FAKE_MAPPING, PROT_WRITE);
	map_device("nvidia-uvm", suffix, FAKE_MAPPINGS + 3 * FAKE_MAPPING, PROT_READ | PROT_WRITE);
	must(!madvise(FAKE_MAPPINGS + 3 * FAKE_MAPPING, FAKE_MAPPING, MADV_DONTFORK), "madvise");
}

static void close_devices(void)
{
	if (checkpoint_nvml)
		checkpoint_nvml(1);
	if (fake_at_checkpoint)
		fake_at_checkpoint();
	if (getenv("FAKE_CUDA_MAPPED"))
		reserve_addresses(FAKE_MAPPINGS, 4 * FAKE_MAPPING);
	while (opened)
		close(descriptors[--opened]);
}

static void take_gpu(void)
{
	const char *file = getenv("FAKE_CUDA_MEMORY");
	int memory = file ? open(file, O_RDWR | O_CLOEXEC) : memfd_create("gpu", MFD_CLOEXEC);

	if (numbered) /* the driver opens the file of the GPU that it has now */
		snprintf(numbered_device, sizeof(numbered_device), "/dev/nvidia%d", self->gpu[15] - 1);
	open_devices();
	must(memory >= 0 && !ftruncate(memory, (off_t)self->bytes), "memfd");
	must(mmap(GPU_MEMORY, self->bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, memory, 0) != MAP_FAILED,
	     "mmap");
	must(!madvise(GPU_MEMORY, self->bytes, MADV_DONTFORK), "madvise");
	close(memory);
}

static int checkpoint(void)
{
	host_copy = mmap(NULL, self->bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	must(host_copy != MAP_FAILED, "mmap");
	/* NVIDIA doesn't say how the driver maps its copy. */
	if (getenv("FAKE_CUDA_COPY_ADVICE"))
		must(!madvise(host_copy, self->bytes, atoi(getenv("FAKE_CUDA_COPY_ADVICE"))), "madvise");
	memcpy(host_copy, GPU_MEMORY, self->bytes);
	if (getenv("FAKE_CUDA_MEMORY")) /* or a restore that copies nothing would pass */
		memset(GPU_MEMORY, 0xdd, self->bytes);
	reserve_addresses(GPU_MEMORY, self->bytes);
	close_devices();
	return CU_PROCESS_STATE_CHECKPOINTED;
}

static int restore(void)
{
	take_gpu();
	memcpy(GPU_MEMORY, host_copy, self->bytes);
	munmap(host_copy, self->bytes);
	host_copy = NULL;
	return CU_PROCESS_STATE_LOCKED;
}

static int lock(void)
{
	struct timespec limit;

	clock_gettime(CLOCK_REALTIME, &limit);
	limit.tv_sec += self->limit_ms / 1000;
	limit.tv_nsec += self->limit_ms % 1000 * 1000000;
	limit.tv_sec += limit.tv_nsec / 1000000000;
	limit.tv_nsec %= 1000000000;
	return self->limit_ms ? pthread_mutex_timedlock(&fake_calls, &limit) : pthread_mutex_lock(&fake_calls);
}

static int at_first(struct dl_phdr_info *object, size_t size, void *none)
{
	return object || size || none;
}

static void take_libc_locks(void)
{
	(void)mallinfo2(); /* locks each arena */
	dlclose(dlopen(NULL, RTLD_LAZY));
	dl_iterate_phdr(at_first, NULL);
}

static int is_profiled;

/* CUPTI has attached. Driver 580.178.04 on an H200 refused to lock such a process. */
__attribute__((visibility("default"))) void fake_process_profiled(void)
{
	is_profiled = 1;
}

static int obey(int call)
{
	static const int from[] = { -1, CU_PROCESS_STATE_RUNNING, CU_PROCESS_STATE_LOCKED,
				    CU_PROCESS_STATE_CHECKPOINTED, CU_PROCESS_STATE_LOCKED,
				    CU_PROCESS_STATE_LOCKED, CU_PROCESS_STATE_CHECKPOINTING,
				    CU_PROCESS_STATE_CHECKPOINTED, CU_PROCESS_STATE_RESTORING };

	if (call && self->state != from[call])
		return CUDA_ERROR_ILLEGAL_STATE;
	/* A guess: the header does not say what a restore of the other kind does. */
	if ((call == FAKE_RESTORE && !host_copy) || (call == FAKE_BEGIN_IN && host_copy))
		return CUDA_ERROR_INVALID_VALUE;
	if ((call == FAKE_RESTORE || call == FAKE_BEGIN_IN) && checkpointed_with_imports)
		return CUDA_ERROR_INVALID_VALUE;
	if (call == FAKE_CHECKPOINT || call == FAKE_BEGIN_OUT) {
		if (self->shared[FAKE_MULTICAST] || self->shared[FAKE_IPC_IMPORT])
			for (;;)
				pause();
		checkpointed_with_imports = self->shared[FAKE_IMPORT] > 0;
	}
	if (call)
		take_libc_locks();
	if (call == FAKE_LOCK) {
		if (is_profiled)
			return CUDA_ERROR_NOT_SUPPORTED;
		find_nvml();
		if (lock())
			return CUDA_ERROR_NOT_READY;
		self->state = CU_PROCESS_STATE_LOCKED;
	} else if (call == FAKE_CHECKPOINT) {
		self->state = CU_PROCESS_STATE_CHECKPOINTED; /* from now on a synchronization crashes */
		checkpoint();
	} else if (call == FAKE_RESTORE) {
		self->state = restore();
	} else if (call == FAKE_BEGIN_OUT) {
		self->state = CU_PROCESS_STATE_CHECKPOINTING;
	} else if (call == FAKE_COMPLETE_OUT) {
		reserve_addresses(GPU_MEMORY, self->bytes);
		close_devices();
		self->state = CU_PROCESS_STATE_CHECKPOINTED;
	} else if (call == FAKE_BEGIN_IN) {
		take_gpu();
		self->state = CU_PROCESS_STATE_RESTORING;
	} else if (call == FAKE_COMPLETE_IN) {
		self->state = CU_PROCESS_STATE_LOCKED;
	} else if (call == FAKE_UNLOCK) {
		self->state = CU_PROCESS_STATE_RUNNING;
		pthread_mutex_unlock(&fake_calls);
	}
	return CUDA_SUCCESS;
}

static void *driver(void *none)
{
	sigset_t all;

	sigfillset(&all);
	pthread_sigmask(SIG_BLOCK, &all, NULL);
	pthread_setname_np(pthread_self(), "cuda00001400006");
	self->thread = gettid();
	for (;;) {
		if (self->asked != self->answered) {
			self->result = obey(self->call);
			self->answered = self->asked;
		}
		usleep(nap_us);
	}
	return none;
}

static void listen_as_driver(void)
{
	struct sockaddr_un name = { .sun_family = AF_UNIX };
	struct stat pids;
	int fd = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);

	must(!stat("/proc/self/ns/pid", &pids), "stat");
	int length = sprintf(name.sun_path + 1, "cuda-uvmfd-%lu-%d", pids.st_ino, getpid());
	must(!bind(fd, (struct sockaddr *)&name, offsetof(struct sockaddr_un, sun_path) + length + 2) && !listen(fd, 128),
	     "cuda-uvmfd");
}

void fake_process_shares(enum fake_sharing kind, int more)
{
	if (self)
		__atomic_add_fetch(&self->shared[kind], more, __ATOMIC_SEQ_CST);
}

void fake_process_launches(void)
{
	if (self)
		self->sticky_error = self->next_kernels_error;
}

int fake_process_error(void)
{
	return self ? self->sticky_error : 0;
}

static void end_cuda_in_child(void)
{
	self->magic = 0;
}

volatile struct fake_process *fake_process_start(const char *path, uint64_t bytes, unsigned int poll_us)
{
	const char *rank = getenv("RANK");
	pthread_t thread;

	device = path;
	nap_us = poll_us;
	self = mmap((void *)FAKE_AT, 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
	must(self != MAP_FAILED, "mmap");
	self->bytes = bytes;
	self->rank = rank ? atoi(rank) : 0;
	unsigned int minor = 0;
	if ((numbered = sscanf(path, "/dev/nvidia%u", &minor) == 1))
		device = numbered_device;
	self->gpu[15] = (uint8_t)(minor + 1);
	if (getenv("FAKE_CUDA_MAPPED"))
		listen_as_driver();
	take_gpu();
	for (uint64_t i = 0; i < self->bytes / 8; i++)
		GPU_MEMORY[i] = i + 1;
	must(!pthread_create(&thread, NULL, driver, NULL), "thread");
	while (!self->thread)
		usleep(100);
	must(!pthread_atfork(NULL, NULL, end_cuda_in_child), "atfork");
	self->magic = FAKE_MAGIC;
	return self;
}
