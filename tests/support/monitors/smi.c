/* A stand-in for nvidia-smi: it opens NVML by name, and gets its handle and prints through the private table.
 *
 *   smi NAME       prints `NAME UUID TEMPERATURE` of GPU 1 once
 *   smi NAME MS    again and again; in between it waits for events, as `nvidia-smi -l` does
 */
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#define TIMEOUT 10
#define NVML(name, ...) ((int (*)())dlsym(nvml, "nvml" #name))(__VA_ARGS__)

struct table {
	size_t size;
	void *unused;
	int (*handle)(unsigned int number, void **gpu);
	int (*number)(void *gpu, unsigned int *number);
	int (*print)(const char *format, ...);
};

static const char *name;

static void check(int error)
{
	if (error) {
		dprintf(STDOUT_FILENO, "%s error %d\n", name, error);
		exit(1);
	}
}

int main(int count, char **words)
{
	void *nvml = dlopen("libnvidia-ml.so.1", RTLD_NOW), *gpu, *set, *event;
	const struct table *table;
	unsigned int number, degrees;
	char uuid[96];

	name = words[1];
	check(NVML(Init_v2, 0));
	check(NVML(InternalGetExportTable, &table, "id"));
	check(table->handle(1, &gpu));
	check(NVML(EventSetCreate, &set));
	for (;;) {
		check(table->number(gpu, &number) ?: number != 1);
		check(NVML(DeviceGetUUID, gpu, uuid, sizeof(uuid)));
		check(NVML(DeviceGetTemperature, gpu, 0, &degrees));
		/* With a float, and more arguments than registers. */
		table->print("%s%s%s%s%s%s%s%s%s %s %.0f\n", "", "", "", "", "", "", "", "", name, uuid, (double)degrees);
		if (count < 3)
			break;
		int result = NVML(EventSetWait_v2, set, &event, atoi(words[2]));

		check(result == TIMEOUT ? 0 : result);
	}
	check(NVML(EventSetFree, set));
	check(NVML(Shutdown, 0));
	return 0;
}
