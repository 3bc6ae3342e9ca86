/* A stand-in for NVML's calls about the links between GPUs. All pairs have the same link.
 *
 * FAKE_NVML_LINKS  a file with three numbers: whether P2P works, whether over NVLink, and the nvmlGpuTopologyLevel_t.
 *                  If it has none, the calls are not supported
 */
#include <stdio.h>
#include <stdlib.h>

enum { OK = 0, NOT_SUPPORTED = 3, CAPS_INDEX_NVLINK = 2, P2P_STATUS_NOT_SUPPORTED = 5 };

struct link {
	unsigned p2p, nvlink, level;
};

static int read_link(struct link *link)
{
	FILE *file = fopen(getenv("FAKE_NVML_LINKS"), "re");
	int fields = fscanf(file, "%u %u %u", &link->p2p, &link->nvlink, &link->level);

	fclose(file);
	return fields == 3 ? OK : NOT_SUPPORTED;
}

int nvmlInit_v2(void) { return OK; }

int nvmlDeviceGetHandleByUUID(const char *uuid, const void **gpu)
{
	*gpu = &nvmlInit_v2;
	return OK;
}

int nvmlDeviceGetP2PStatus(void *one, void *other, int index, unsigned *status)
{
	struct link link = { 0 };
	int failed = read_link(&link);

	*status = (index == CAPS_INDEX_NVLINK ? link.nvlink : link.p2p) ? 0 : P2P_STATUS_NOT_SUPPORTED;
	return failed;
}

int nvmlDeviceGetTopologyCommonAncestor(void *one, void *other, unsigned *level)
{
	struct link link = { 0 };
	int failed = read_link(&link);

	*level = link.level;
	return failed;
}
