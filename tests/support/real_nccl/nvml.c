/* libnvidia-ml.so.1 for NCCL and for monitors: eight GPUs on PCIe, without NVLink.
 *
 *   nvml.h                       nvmlInit and nvmlShutdown are counted; other calls fail while the count is 0. Nothing
 *                                says that a handle outlasts that, so here none does
 *   users' traces                device files are open from nvmlInit to nvmlShutdown, and closed on exec. An event set
 *                                has one more
 *   NVIDIA/cuda-checkpoint#58    in a CUDA process the driver calls NVML, which closes and reopens them
 *   gVisor's state_cuda.go       in any other process nobody does
 *   NVIDIA/cuCascade#138         calls fail in a child that has inherited an initialized NVML
 *   NVML's reimplementations     nvidia-smi calls through a private table: a size, then functions. One is like printf
 *
 * No report says what a call does that is under way during a shutdown or a checkpoint, so it aborts the process.
 *
 * FAKE_CUDA_DEVICE  the device file; without it none is opened. /dev/nvidiaN stands for any such file that exists
 * FAKE_NVML_NODE    a file that nvmlInit reads: "FIRST COUNT", the number in the first GPU's UUID and how many there
 *                   are. With a COUNT of 0, nvmlInit fails
 * FAKE_CUDA_FABRIC  a folder, in which the file clique-N has the NVLink clique of the network namespace N
 * FAKE_NVML_CALL_US how long nvmlDeviceGetTemperature lasts
 * FAKE_NVML_LEAKS   nvmlShutdown leaves the device file open
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { SUCCESS, UNINITIALIZED, INVALID_ARGUMENT, NOT_SUPPORTED, NOT_FOUND = 6, DRIVER_NOT_LOADED = 9, TIMEOUT, UNKNOWN = 999 };
enum { GPUS = 8, FIRST_BUS = 0x10, HANDLES = 11 };

static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static unsigned int users, initializations, first_uuid, gpus;
static atomic_int calls;
static int device_fd = -1, checkpointed;
static pid_t owner;
/* A handle is an address in here. Each initialization shifts them, so an old one may mean another GPU. */
static char handles[HANDLES];

static void open_device(void)
{
	const char *path = getenv("FAKE_CUDA_DEVICE");
	char numbered[32];
	unsigned int number;

	device_fd = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
	if (device_fd >= 0 || !path || sscanf(path, "/dev/nvidia%u", &number) != 1)
		return;
	for (number = 0; number < GPUS && device_fd < 0; number++) {
		snprintf(numbered, sizeof(numbered), "/dev/nvidia%u", number);
		device_fd = open(numbered, O_RDWR | O_CLOEXEC);
	}
}

static void close_device(void)
{
	if (calls)
		abort();
	if (device_fd >= 0)
		close(device_fd);
	device_fd = -1;
}

/* The driver calls it (tests/support/fake_gpu/fake_process.c). */
void fake_nvml_checkpoint(int is_checkpointed)
{
	checkpointed = is_checkpointed;
	if (users && checkpointed)
		close_device();
	else if (users && device_fd < 0)
		open_device();
}

static void read_node(void)
{
	const char *path = getenv("FAKE_NVML_NODE");
	FILE *file = path ? fopen(path, "re") : NULL;

	first_uuid = 1;
	gpus = GPUS;
	if (file && (fscanf(file, "%u %u", &first_uuid, &gpus) != 2 || fclose(file)))
		abort();
}

int nvmlInitWithFlags(unsigned int flags)
{
	pthread_mutex_lock(&mutex);
	if (!users) {
		read_node();
		owner = getpid();
		initializations++;
	}
	int result = gpus ? SUCCESS : DRIVER_NOT_LOADED;

	if (!result && !users++)
		open_device();
	pthread_mutex_unlock(&mutex);
	return result;
}

int nvmlInit_v2(void) { return nvmlInitWithFlags(0); }
int nvmlInit(void) { return nvmlInitWithFlags(0); }

int nvmlShutdown(void)
{
	pthread_mutex_lock(&mutex);
	int result = users ? SUCCESS : UNINITIALIZED;

	if (users && !--users && !getenv("FAKE_NVML_LEAKS"))
		close_device();
	pthread_mutex_unlock(&mutex);
	return result;
}

static int failure(void)
{
	if (!users)
		return UNINITIALIZED;
	return checkpointed || owner != getpid() ? UNKNOWN : SUCCESS;
}

static char *handle_of(unsigned int number) { return handles + (number + initializations) % HANDLES; }

static unsigned int number_of(const char *gpu)
{
	unsigned int number = 0;

	while (number < gpus && handle_of(number) != gpu)
		number++;
	return number;
}

static int failure_of(const char *gpu) { return failure() ?: number_of(gpu) < gpus ? SUCCESS : INVALID_ARGUMENT; }

static int answer(int failed, unsigned int *to, unsigned int value)
{
	if (!failed)
		*to = value;
	return failed;
}

static int text(int failed, char *to, unsigned int size, const char *format, unsigned int number)
{
	if (!failed)
		snprintf(to, size, format, number);
	return failed;
}

static int find(unsigned int number, char **gpu, int otherwise)
{
	int failed = failure() ?: number < gpus ? SUCCESS : otherwise;

	if (!failed)
		*gpu = handle_of(number);
	return failed;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned int number, char **gpu) { return find(number, gpu, INVALID_ARGUMENT); }
int nvmlDeviceGetHandleByIndex(unsigned int number, char **gpu) { return find(number, gpu, INVALID_ARGUMENT); }

int nvmlDeviceGetHandleByPciBusId(const char *id, char **gpu)
{
	unsigned int bus;

	return sscanf(id, "%*x:%x", &bus) == 1 ? find(bus - FIRST_BUS, gpu, NOT_FOUND) : NOT_FOUND;
}

int nvmlDeviceGetHandleByUUID(const char *uuid, char **gpu)
{
	unsigned int number;

	if (sscanf(uuid, "GPU-00000000-0000-0000-0000-%x", &number) != 1)
		return NOT_FOUND;
	return find(number - first_uuid, gpu, NOT_FOUND);
}

int nvmlDeviceGetUUID(char *gpu, char *to, unsigned int size)
{
	return text(failure_of(gpu), to, size, "GPU-00000000-0000-0000-0000-%012x", first_uuid + number_of(gpu));
}

int nvmlDeviceGetCudaComputeCapability(char *gpu, unsigned int *major, unsigned int *minor)
{
	return answer(failure_of(gpu), major, 8) ?: answer(SUCCESS, minor, 0);
}

/* The start of nvmlPciInfoExt_t. */
struct pci_info {
	unsigned int version, domain, bus, device, model_and_vendor, subsystem, base_class, subclass;
};

int nvmlDeviceGetPciInfoExt(char *gpu, struct pci_info *info)
{
	*info = (struct pci_info){ info->version, 0, FIRST_BUS + number_of(gpu), 0, 0x20b010de, 0, 3, 2 }; /* an A100 */
	return failure_of(gpu);
}

/* nvmlGpuFabricInfo_v2_t. */
struct fabric_info {
	unsigned int version;
	unsigned char cluster[16];
	unsigned int status, clique;
	unsigned char state;
	unsigned int health;
};

int nvmlDeviceGetGpuFabricInfoV(char *gpu, struct fabric_info *info)
{
	enum { COMPLETED = 3 };
	const char *folder = getenv("FAKE_CUDA_FABRIC");
	struct stat network;
	char path[4096];

	if (!folder || stat("/proc/self/ns/net", &network))
		return failure() ?: NOT_SUPPORTED;
	snprintf(path, sizeof(path), "%s/clique-%lu", folder, network.st_ino);
	FILE *file = fopen(path, "re");

	*info = (struct fabric_info){ .version = info->version, .cluster = { file ? 0x72 : 0 }, .state = COMPLETED };
	if (file && (fscanf(file, "%u", &info->clique) != 1 || fclose(file)))
		abort();
	return failure_of(gpu);
}

/* 40 degrees, plus the GPU's number. */
int nvmlDeviceGetTemperature(char *gpu, int sensor, unsigned int *to)
{
	const char *lasts = getenv("FAKE_NVML_CALL_US");

	calls++;
	if (lasts)
		usleep(atoi(lasts));
	int result = answer(failure_of(gpu), to, 40 + number_of(gpu));

	calls--;
	return result;
}

int nvmlDeviceGetUtilizationRates(char *gpu, unsigned int rates[2])
{
	return answer(failure_of(gpu), rates, 90) ?: answer(SUCCESS, rates + 1, 50);
}

int nvmlDeviceGetMemoryInfo(char *gpu, uint64_t total_free_used[3])
{
	memcpy(total_free_used, (uint64_t[]){ 80ul << 30, 79ul << 30, 1ul << 30 }, 3 * sizeof(uint64_t));
	return failure_of(gpu);
}

int nvmlDeviceGetTopologyNearestGpus(char *gpu, int level, unsigned int *count, char **found)
{
	int failed = failure_of(gpu);

	if (!failed && *count)
		*found = handle_of(number_of(gpu) ^ 1);
	return answer(failed, count, 1);
}

int nvmlDeviceGetMigDeviceHandleByIndex(char *gpu, unsigned int number, char **partition)
{
	static char only;

	*partition = &only;
	return failure_of(gpu) ?: number ? NOT_FOUND : SUCCESS;
}

/* Each registration makes one event, which the next wait returns. */
struct event_set {
	unsigned int initialization;
	int fd;
	char *pending;
};

static int failure_of_set(const struct event_set *set)
{
	return failure() ?: set && set->initialization == initializations ? SUCCESS : INVALID_ARGUMENT;
}

int nvmlEventSetCreate(struct event_set **set)
{
	if (failure())
		return failure();
	*set = malloc(sizeof(**set));
	**set = (struct event_set){ initializations, fcntl(device_fd, F_DUPFD_CLOEXEC, 0), NULL };
	return SUCCESS;
}

int nvmlDeviceRegisterEvents(char *gpu, unsigned long long types, struct event_set *set)
{
	int failed = failure_of(gpu) ?: failure_of_set(set);

	if (!failed)
		set->pending = gpu;
	return failed;
}

int nvmlEventSetWait_v2(struct event_set *set, char **event, unsigned int ms)
{
	if (failure_of_set(set))
		return failure_of_set(set);
	*event = set->pending;
	set->pending = NULL;
	if (*event)
		return SUCCESS;
	calls++;
	usleep(1000 * (ms < 1000000 ? ms : 1000000));
	calls--;
	return TIMEOUT;
}

int nvmlEventSetFree(struct event_set *set)
{
	if (failure_of_set(set))
		return failure_of_set(set);
	close(set->fd);
	free(set);
	return SUCCESS;
}

static int private_handle(unsigned int number, char **gpu) { return find(number, gpu, INVALID_ARGUMENT); }
static int private_number(char *gpu, unsigned int *to) { return answer(failure_of(gpu), to, number_of(gpu)); }

static int private_printf(const char *format, ...)
{
	va_list arguments;

	va_start(arguments, format);
	vdprintf(STDOUT_FILENO, format, arguments);
	va_end(arguments);
	return SUCCESS;
}

int nvmlInternalGetExportTable(const void **table, const void *id)
{
	static const void *const entries[] = { (void *)(5 * sizeof(void *)), NULL, private_handle, private_number,
					       private_printf };

	*table = entries;
	return SUCCESS;
}

const char *nvmlErrorString(int error) { return error == NOT_FOUND ? "Not Found" : "Not Supported"; }
int nvmlSystemGetDriverVersion(char *to, unsigned int size) { return text(failure(), to, size, "%u.91.07", 595); }
int nvmlSystemGetCudaDriverVersion(unsigned int *to) { return answer(SUCCESS, to, 13000); }
int nvmlSystemGetCudaDriverVersion_v2(unsigned int *to) { return answer(SUCCESS, to, 13000); }
int nvmlDeviceGetCount_v2(unsigned int *count) { return answer(failure(), count, gpus); }
int nvmlDeviceGetName(char *gpu, char *to, unsigned int size) { return text(failure_of(gpu), to, size, "Fake %u", 1); }
int nvmlDeviceGetIndex(char *gpu, unsigned int *number) { return answer(failure_of(gpu), number, number_of(gpu)); }
int nvmlDeviceGetCurrPcieLinkGeneration(char *gpu, unsigned int *to) { return answer(failure_of(gpu), to, 4); }
int nvmlDeviceGetCurrPcieLinkWidth(char *gpu, unsigned int *to) { return answer(failure_of(gpu), to, 16); }

int nvmlDeviceGetP2PStatus(char *one, char *other, int what, unsigned int *to)
{
	return answer(failure_of(one) ?: failure_of(other), to, 0);
}

/* NCCL and wandb call some of these without checking that they exist. */
#define UNSUPPORTED(name) \
	int name(void) { return NOT_SUPPORTED; }
UNSUPPORTED(nvmlDeviceGetArchitecture)
UNSUPPORTED(nvmlDeviceGetBrand)
UNSUPPORTED(nvmlDeviceGetClockInfo)
UNSUPPORTED(nvmlDeviceGetComputeRunningProcesses_v3)
UNSUPPORTED(nvmlDeviceGetFanSpeed_v2)
UNSUPPORTED(nvmlDeviceGetFieldValues)
UNSUPPORTED(nvmlDeviceGetGraphicsRunningProcesses_v3)
UNSUPPORTED(nvmlDeviceGetMemoryErrorCounter)
UNSUPPORTED(nvmlDeviceGetMemoryInfo_v2)
UNSUPPORTED(nvmlDeviceGetNumGpuCores)
UNSUPPORTED(nvmlDeviceGetNvLinkCapability)
UNSUPPORTED(nvmlDeviceGetNvLinkRemotePciInfo)
UNSUPPORTED(nvmlDeviceGetNvLinkState)
UNSUPPORTED(nvmlDeviceGetPciInfo_v3)
UNSUPPORTED(nvmlDeviceGetPcieLinkMaxSpeed)
UNSUPPORTED(nvmlDeviceGetPcieThroughput)
UNSUPPORTED(nvmlDeviceGetPlatformInfo)
UNSUPPORTED(nvmlDeviceGetPowerUsage)
UNSUPPORTED(nvmlDeviceGetTotalEnergyConsumption)
UNSUPPORTED(nvmlGpmQueryDeviceSupport)
UNSUPPORTED(nvmlSystemGetConfComputeSettings)
