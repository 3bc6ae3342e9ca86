/* A job that shares GPU memory outside NCCL. It prints "ready", then does each line of its input and prints "done".
 *
 *   export, import, map, release, unmap   one allocation of cuMemCreate; `release` and `unmap` are of the import
 *   access, write                         of the import's mapping; `write` fails without access
 *   new-value, old-value                  the last import's handle differs from the one before; equals the first
 *   dmabuf                                a dma-buf of the mapping, which stays open
 *   multicast                             a multicast object, which `release` gives up
 *   ipc-export, ipc-open, ipc-close       legacy IPC
 */
#include <cuda.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>

#define BYTES (2 << 20)
#define BY_FD CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR

static CUresult obey(const char *word)
{
	static CUmemGenericAllocationHandle own, shared, previous, first;
	static CUdeviceptr address;
	static CUipcMemHandle ipc;
	static int fd;
	CUmemAllocationProp memory = { .location.type = CU_MEM_LOCATION_TYPE_DEVICE, .requestedHandleTypes = BY_FD };
	CUmemAccessDesc access = { memory.location, CU_MEM_ACCESS_FLAGS_PROT_READWRITE };
	CUmulticastObjectProp group = { .numDevices = 2, .size = BYTES, .handleTypes = BY_FD };

	if (!strcmp(word, "export"))
		return cuMemCreate(&own, BYTES, &memory, 0) ?: cuMemExportToShareableHandle(&fd, own, BY_FD, 0);
	if (!strcmp(word, "import")) {
		previous = shared;
		first = first ?: shared;
		return cuMemImportFromShareableHandle(&shared, (void *)(intptr_t)fd, BY_FD);
	}
	if (!strcmp(word, "new-value") || !strcmp(word, "old-value"))
		return (*word == 'n' ? shared != previous : shared == first) ? CUDA_SUCCESS : CUDA_ERROR_UNKNOWN;
	if (!strcmp(word, "access"))
		return cuMemSetAccess(address, BYTES, &access, 1);
	if (!strcmp(word, "write"))
		return getrandom((void *)address, 1, 0) == 1 ? CUDA_SUCCESS : CUDA_ERROR_ILLEGAL_ADDRESS;
	if (!strcmp(word, "dmabuf"))
		return cuMemGetHandleForAddressRange(&fd, address, BYTES, CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD, 0);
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
