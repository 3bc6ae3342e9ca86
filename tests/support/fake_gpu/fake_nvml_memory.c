/* A stand-in for NVML's calls about memory. It shows what the nvidia-smi of a Machine (__init__.py) shows, from the
 * same files, which are in the folder of this library. While the file `nvml-hangs` is there, no query returns.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { OK = 0, NOT_LOADED = 9, INSUFFICIENT_SIZE = 7, RESET_REQUIRED = 16, WRONG_VERSION = 25, UNKNOWN = 999 };
struct memory { unsigned version; unsigned long long total, reserved, free, used; };
struct process { unsigned pid; unsigned long long used; unsigned instances[2]; };
struct row { char uuid[96], name[96], mig[16]; unsigned long long total, used, free; int fields; };

static FILE *open_file(const char *name)
{
	char path[4096];
	Dl_info self;

	dladdr((void *)open_file, &self);
	snprintf(path, sizeof(path), "%.*s/%s", (int)(strrchr(self.dli_fname, '/') - self.dli_fname), self.dli_fname, name);
	return fopen(path, "re");
}

static int exists(const char *name)
{
	FILE *file = open_file(name);

	return file && !fclose(file);
}

/* A handle is the GPU's line number. */
static struct row row_of(uintptr_t gpu)
{
	struct row row = { 0 };
	char line[256];
	FILE *file = open_file("gpus");

	while (gpu && fgets(line, sizeof(line), file))
		if (!--gpu)
			row.fields = sscanf(line, "%95[^,], %95[^,], %llu, %llu, %llu, %15s", row.uuid, row.name, &row.total,
					    &row.used, &row.free, row.mig);
	fclose(file);
	return row;
}

int nvmlInit_v2(void)
{
	return exists("gpus") ? OK : NOT_LOADED;
}

int nvmlDeviceGetCount_v2(unsigned *count)
{
	while (exists("nvml-hangs"))
		usleep(10000);
	for (*count = 0; row_of(*count + 1).fields;)
		++*count;
	return OK;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned index, uintptr_t *gpu)
{
	unsigned lost;
	FILE *file = open_file("lost");
	int is_lost = fscanf(file, "%u", &lost) == 1 && lost == index;

	fclose(file);
	if (is_lost)
		return UNKNOWN;
	*gpu = index + 1;
	return OK;
}

int nvmlDeviceGetUUID(uintptr_t gpu, char *text, unsigned size)
{
	return snprintf(text, size, "%s", row_of(gpu).uuid) < (int)size ? OK : INSUFFICIENT_SIZE;
}

int nvmlDeviceGetName(uintptr_t gpu, char *text, unsigned size)
{
	return snprintf(text, size, "%s", row_of(gpu).name) < (int)size ? OK : INSUFFICIENT_SIZE;
}

int nvmlDeviceGetMigMode(uintptr_t gpu, unsigned *current, unsigned *pending)
{
	*current = *pending = !strcmp(row_of(gpu).mig, "Enabled");
	return OK;
}

int nvmlDeviceGetMemoryInfo_v2(uintptr_t gpu, struct memory *memory)
{
	struct row row = row_of(gpu);

	if (memory->version != (sizeof(*memory) | 2 << 24))
		return WRONG_VERSION;
	*memory = (struct memory){ memory->version, row.total << 20, 0, row.free << 20, row.used << 20 };
	return row.fields == 6 ? OK : RESET_REQUIRED;
}

int nvmlDeviceGetComputeRunningProcesses_v3(uintptr_t gpu, unsigned *count, struct process *processes)
{
	char uuid[96], size[32];
	unsigned room = *count, pid;
	FILE *file = open_file("apps");

	for (*count = 0; fscanf(file, " %95[^,], %u, %31s", uuid, &pid, size) == 3;)
		if (!strcmp(uuid, row_of(gpu).uuid) && (*count)++ < room)
			*processes++ = (struct process){ pid, *size == '[' ? -1ull : strtoull(size, NULL, 10) << 20, { 0 } };
	fclose(file);
	return *count > room ? INSUFFICIENT_SIZE : OK;
}
