/* A library that shares GPU memory when it is told to, and a training that loads it.
 *
 * With -DPROGRAM: `program FOLDER` prints its steps. When FOLDER/order has the words `WHAT ROUTE`, it does that,
 * and removes the file. WHAT is import, multicast or release. ROUTE is how the library finds the driver's function:
 * link, dlsym or proc.
 */
#include <cuda.h>
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

CUresult obey(const char *what, const char *route);

#ifdef PROGRAM
int main(int, char **argv)
{
	char what[32], route[32];
	CUstream stream;

	setlinebuf(stdout);
	if (chdir(argv[1]) || cuInit(0) || cuStreamCreate(&stream, 0))
		return 1;
	for (long step = 1; !cuCtxSynchronize(); step++) {
		FILE *order = fopen("order", "r");

		if (order) {
			if (fscanf(order, "%31s %31s", what, route) != 2 || obey(what, route))
				return 1;
			fclose(order);
			unlink("order");
		}
		printf("step %ld\n", step);
		usleep(50000);
	}
	return 1;
}
#else
static void *find(const char *name, void *linked, const char *route)
{
	void *found = linked;

	if (!strcmp(route, "dlsym"))
		found = dlsym(dlopen("libcuda.so.1", RTLD_NOW), name);
	if (!strcmp(route, "proc"))
		cuGetProcAddress(name, &found, CUDA_VERSION, 0, NULL);
	return found;
}

#define FIND(name) ((typeof(&name))find(#name, name, route))

CUresult obey(const char *what, const char *route)
{
	static CUmemGenericAllocationHandle own, shared;
	const int by_fd = CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;
	CUmemAllocationProp memory = { .location.type = CU_MEM_LOCATION_TYPE_DEVICE, .requestedHandleTypes = by_fd };
	CUmulticastObjectProp group = { .numDevices = 2, .size = 2 << 20, .handleTypes = by_fd };
	int fd;

	if (!strcmp(what, "multicast"))
		return FIND(cuMulticastCreate)(&shared, &group);
	if (!strcmp(what, "release"))
		return FIND(cuMemRelease)(shared);
	/* Only the import is left. */
	return cuMemCreate(&own, group.size, &memory, 0) ?:
		       FIND(cuMemExportToShareableHandle)(&fd, own, by_fd, 0) ?:
		       FIND(cuMemImportFromShareableHandle)(&shared, (void *)(intptr_t)fd, by_fd) ?:
		       FIND(cuMemRelease)(own) ?: (CUresult)close(fd);
}
#endif
