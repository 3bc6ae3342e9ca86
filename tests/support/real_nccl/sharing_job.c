/* A job that shares GPU memory outside NCCL. It prints "ready", then does each line of its input and prints "done".
 *
 *   export, import, map, release, unmap   one allocation of cuMemCreate; `release` and `unmap` are of the import
 *   multicast                             a multicast object, which `release` gives up
 *   ipc-export, ipc-open, ipc-close       legacy IPC
 */
#include <cuda.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define BYTES (2 << 20)
#define BY_FD CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR

static CUresult obey(const char *word)
{
	static CUmemGenericAllocationHandle own, shared;
	static CUdeviceptr address;
	static CUipcMemHandle ipc;
	static int fd;
	CUmemAllocationProp memory = { .location.type = CU_MEM_LOCATION_TYPE_DEVICE, .requestedHandleTypes = BY_FD };
	CUmulticastObjectProp group = { .numDevices = 2, .size = BYTES, .handleTypes = BY_FD };

	if (!strcmp(word, "export"))
		return cuMemCreate(&own, BYTES, &memory, 0) ?: cuMemExportToShareableHandle(&fd, own, BY_FD, 0);
	if (!strcmp(word, "import"))
		return cuMemImportFromShareableHandle(&shared, (void *)(intptr_t)fd, BY_FD);
	if (!strcmp(word, "map"))
		return cuMemAddressReserve(&address, BYTES, 0, 0, 0) ?: cuMemMap(address, BYTES, 0, shared, 0);
	if (!strcmp(word, "release"))
		return cuMemRelease(shared);
	if (!strcmp(word, "unmap"))
		return cuMemUnmap(address, BYTES);
	if (!strcmp(word, "multicast"))
		return cuMulticastCreate(&shared, &group);
	if (!strcmp(word, "ipc-export"))
		return cuMemAlloc(&address, BYTES) ?: cuIpcGetMemHandle(&ipc, address);
	if (!strcmp(word, "ipc-open"))
		return cuIpcOpenMemHandle(&address, ipc, CU_IPC_MEM_LAZY_ENABLE_PEER_ACCESS);
	if (!strcmp(word, "ipc-close"))
		return cuIpcCloseMemHandle(address);
	return CUDA_ERROR_NOT_FOUND;
}

int main(void)
{
	CUstream stream;
	char word[32];

	setlinebuf(stdout);
	if (cuInit(0) || cuStreamCreate(&stream, 0))
		return 1;
	puts("ready");
	while (scanf("%31s", word) == 1)
		puts(obey(word) ? "failed" : "done");
	return 0;
}
