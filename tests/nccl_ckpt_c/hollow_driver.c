/* A libcuda.so.1 whose functions for sharing do nothing. The test chooses what they return. */
#include <stddef.h>
#include <stdint.h>
#include <string.h>

typedef uint64_t word;
typedef struct {
	char bytes[64];
} ipc_handle;

word next_number; /* the handle, address or event that the next call makes */
int next_result, calls;

static int done(void)
{
	calls++;
	return next_result;
}

static int make(word *made)
{
	*made = next_number;
	return done();
}

/* Each has a second address, which cuGetProcAddress returns, as in the real driver. */
#define FUNCTIONS(X) \
	X(cuMemImportFromShareableHandle, (word *handle, void *fd, int type), make(handle)) \
	X(cuMemImportFromShareableHandle_v2, (void *fd, word *handle), make(handle)) \
	X(cuMemExportToShareableHandle, (void *fd, word handle, int type, word flags), done()) \
	X(cuMulticastCreate, (word *handle, void *properties), make(handle)) \
	X(cuMemRetainAllocationHandle, (word *handle, void *address), make(handle)) \
	X(cuMemRelease, (word handle), done()) \
	X(cuMemMap, (word address, size_t size, size_t offset, word handle, word flags), done()) \
	X(cuMemUnmap, (word address, size_t size), done()) \
	X(cuMemSetAccess, (word address, size_t size, void *rights, size_t count), done()) \
	X(cuCtxEnablePeerAccess, (word context, unsigned flags), done()) \
	X(cuCtxDisablePeerAccess, (word context), done()) \
	X(cuIpcGetMemHandle, (ipc_handle *handle, word address), done()) \
	X(cuIpcOpenMemHandle_v2, (word *address, ipc_handle handle, unsigned flags), \
	  handle.bytes[63] == 7 && flags == 1 ? make(address) : 1) \
	X(cuIpcCloseMemHandle, (word address), done()) \
	X(cuMemAllocManaged, (word *address, size_t size, unsigned flags), make(address)) \
	X(cuMemFree_v2, (word address), done()) \
	X(cuIpcGetEventHandle, (ipc_handle *handle, word event), done()) \
	X(cuIpcOpenEventHandle, (word *event, ipc_handle handle), make(event)) \
	X(cuEventDestroy_v2, (word event), done()) \
	X(cuMemPoolExportToShareableHandle, (void *fd, word pool, int type, word flags), done()) \
	X(cuMemPoolImportFromShareableHandle, (word *pool, void *fd, int type, word flags), make(pool)) \
	X(cuMemPoolDestroy, (word pool), done()) \
	X(cuImportExternalMemory, (word *memory, void *description), make(memory)) \
	X(cuDestroyExternalMemory, (word memory), done()) \
	X(cuImportExternalSemaphore, (word *semaphore, void *description), make(semaphore)) \
	X(cuDestroyExternalSemaphore, (word semaphore), done()) \
	X(cuLogicalEndpointCreate, (uint32_t id, void *properties), done()) \
	X(cuLogicalEndpointImport, (uint32_t id, void *shareable, int type), done()) \
	X(cuLogicalEndpointDestroy, (uint32_t id), done()) \
	X(cuInit, (unsigned flags), done())

#define DEFINE(name, parameters, result) \
	int name parameters { return result; } \
	static int inner_##name parameters { return result; }
FUNCTIONS(DEFINE)

/* From this version on, cuMemImportFromShareableHandle has other arguments. */
#define FUTURE 99000

static int find(const char *name, void **to, int version, word flags, int *status);

static int find_without_status(const char *name, void **to, int version, word flags)
{
	return find(name, to, version, flags, NULL);
}

static int find(const char *name, void **to, int version, word flags, int *status)
{
#define ENTRY(name, parameters, result) { #name, inner_##name },
	static const struct {
		const char *name;
		void *address;
	} all[] = { FUNCTIONS(ENTRY) };

	*to = NULL;
	if (!strcmp(name, "cuGetProcAddress"))
		*to = version >= 12000 ? (void *)find : (void *)find_without_status;
	if (!strcmp(name, "cuMemImportFromShareableHandle") && version >= FUTURE)
		*to = inner_cuMemImportFromShareableHandle_v2;
	for (size_t i = 0; !*to && i < sizeof(all) / sizeof(*all); i++)
		if (strlen(name) == strcspn(all[i].name, "_") && !strncmp(name, all[i].name, strlen(name)))
			*to = all[i].address;
	if (status)
		*status = *to ? 0 : 1;
	return 0;
}

int cuGetProcAddress(const char *name, void **to, int version, word flags)
{
	return find_without_status(name, to, version, flags);
}

int cuGetProcAddress_v2(const char *name, void **to, int version, word flags, int *status)
{
	return find(name, to, version, flags, status);
}
