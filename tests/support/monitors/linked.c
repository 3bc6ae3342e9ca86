/* A monitor that links NVML. It prints `linked UUID TEMPERATURE` of GPU 1, and ends at the first error. */
#include <stdio.h>
#include <unistd.h>

int nvmlInit_v2(void);
int nvmlDeviceGetHandleByIndex_v2(unsigned int number, void **gpu);
int nvmlDeviceGetUUID(void *gpu, char *uuid, unsigned int size);
int nvmlDeviceGetTemperature(void *gpu, int sensor, unsigned int *degrees);
#ifdef LINKS_NEWER
int nvmlDeviceGetFromTheFuture(void);
int (*newer)(void) = nvmlDeviceGetFromTheFuture;
#endif

int main(void)
{
	char uuid[96];
	unsigned int degrees;
	void *gpu;
	int error = nvmlInit_v2() ?: nvmlDeviceGetHandleByIndex_v2(1, &gpu);

	while (!error && !(error = nvmlDeviceGetUUID(gpu, uuid, sizeof(uuid)) ?: nvmlDeviceGetTemperature(gpu, 0, &degrees))) {
		dprintf(STDOUT_FILENO, "linked %s %u\n", uuid, degrees);
		usleep(50000);
	}
	dprintf(STDOUT_FILENO, "linked error %d\n", error);
	return 1;
}
