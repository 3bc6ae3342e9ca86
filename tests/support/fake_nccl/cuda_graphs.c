/* cuda_memory.c with one graph, for the job of `cw-snapshot gpu-check`.
 *
 * As in CUDA, work that is captured runs only when its graph is launched. Every kernel adds 1 to the counter that its
 * first argument points to. With a fault of cuGraphLaunch, a graph does nothing once its process has been checkpointed.
 */
#include "cuda_memory.c"

#include <sys/stat.h>

enum { INVALID_VALUE = 1, MOST_NODES = 4 };

static struct graph {
	struct node {
		uint64_t *to; /* a kernel's counter, if there is no `from` */
		const void *from;
		size_t size;
	} nodes[MOST_NODES];
	int count;
} graph;
static void *captured_stream;
static ino_t memory_at_capture;

/* The fake driver makes a new file for the GPU's memory when that comes back. */
static ino_t memory_file(void)
{
	char path[64];
	struct stat found;
	unsigned long start = (unsigned long)GPU_MEMORY;

	snprintf(path, sizeof(path), "/proc/self/map_files/%lx-%lx", start, start + GPU_BYTES);
	return stat(path, &found) ? 0 : found.st_ino;
}

static int capture(void *stream, struct node node)
{
	if (!stream || stream != captured_stream || graph.count == MOST_NODES)
		return INVALID_VALUE;
	graph.nodes[graph.count++] = node;
	return OK;
}

int cuModuleLoadData(const void **module, const char *text)
{
	*module = text;
	return OK;
}

int cuModuleGetFunction(const char **function, const char *module, const char *name)
{
	*function = strstr(module, name);
	return *function ? OK : 500; /* CUDA_ERROR_NOT_FOUND */
}

int cuStreamCreate(void **stream, unsigned int flags)
{
	*stream = &captured_stream;
	return OK;
}

int cuStreamBeginCapture_v2(void *stream, int mode)
{
	captured_stream = stream;
	memory_at_capture = memory_file();
	return OK;
}

int cuLaunchKernel(void *function, int grid_x, int grid_y, int grid_z, int block_x, int block_y, int block_z,
		   int shared_bytes, void *stream, void **arguments, void **extra)
{
	return capture(stream, (struct node){ .to = *(uint64_t **)arguments[0] });
}

int cuMemcpyDtoDAsync_v2(void *to, const void *from, size_t size, void *stream)
{
	return capture(stream, (struct node){ to, from, size });
}

int cuStreamEndCapture(void *stream, struct graph **made)
{
	captured_stream = NULL;
	*made = &graph;
	return OK;
}

int cuGraphInstantiateWithFlags(struct graph **executable, struct graph *captured, uint64_t flags)
{
	*executable = captured;
	return OK;
}

int cuGraphLaunch(struct graph *executable, void *stream)
{
	pthread_mutex_lock(&fake_calls);
	int forgotten = fake_nccl_fault(__func__) && memory_file() != memory_at_capture;

	for (struct node *node = executable->nodes; !forgotten && node < executable->nodes + executable->count; node++) {
		if (node->from)
			memcpy(node->to, node->from, node->size);
		else
			++*node->to;
	}
	pthread_mutex_unlock(&fake_calls);
	return OK;
}
