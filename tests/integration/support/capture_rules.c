/* Checks the stand-in for CUDA against what cuda.h says about captures and graphs. Prints each broken rule. */
#include <cuda.h>
#include <cuda_runtime_api.h>
#include <pthread.h>
#include <stdio.h>

#define IS(call, expected) is(call, expected, #call, __LINE__)
#define OK(call) IS(call, 0)

static int broken, runs, destructions;
static CUstream stream, other;
static CUevent event;
static CUgraph graph;

static void is(long got, long expected, const char *what, int line)
{
	if (got != expected)
		broken = printf("line %d: %s is %ld, not %ld\n", line, what, got, expected);
}

static void count(void *counter)
{
	++*(int *)counter;
}

static void *synchronize(void *none)
{
	CUstreamCaptureMode mode = CU_STREAM_CAPTURE_MODE_RELAXED;

	OK(cudaSetDevice(0));
	OK(cuThreadExchangeStreamCaptureMode(&mode));
	IS(cuCtxSynchronize(), CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED);
	return none;
}

static void *allocate(void *none)
{
	void *memory;

	cudaMalloc(&memory, 1);
	return none;
}

/* How a capture ends during which another thread did this. */
static CUresult end_after(void *(*action)(void *), CUstreamCaptureMode mode)
{
	pthread_t thread;

	OK(cuStreamBeginCapture(stream, mode));
	OK(pthread_create(&thread, NULL, action, NULL) ?: pthread_join(thread, NULL));
	return cuStreamEndCapture(stream, &graph);
}

static void other_threads(void)
{
	IS(end_after(synchronize, CU_STREAM_CAPTURE_MODE_GLOBAL), CUDA_ERROR_STREAM_CAPTURE_INVALIDATED);
	IS(end_after(synchronize, CU_STREAM_CAPTURE_MODE_RELAXED), CUDA_ERROR_STREAM_CAPTURE_INVALIDATED);
	IS(graph == NULL, 1);
	IS(end_after(allocate, CU_STREAM_CAPTURE_MODE_GLOBAL), CUDA_ERROR_STREAM_CAPTURE_INVALIDATED);
	OK(end_after(allocate, CU_STREAM_CAPTURE_MODE_THREAD_LOCAL));
	OK(cuCtxSynchronize());
}

/* Begins a capture, and captures one call on another stream. Returns the capture's id. */
static unsigned long long branch(void)
{
	enum cudaStreamCaptureStatus status;
	unsigned long long id = 0, others_id = 1;

	OK(cudaStreamBeginCapture(stream, cudaStreamCaptureModeGlobal));
	OK(cudaEventRecord(event, stream) ?: cudaStreamWaitEvent(other, event, 0));
	OK(cudaLaunchHostFunc(other, count, &runs));
	OK(cudaStreamGetCaptureInfo(stream, &status, &id, NULL, NULL, NULL, NULL));
	OK(cudaStreamGetCaptureInfo(other, &status, &others_id, NULL, NULL, NULL, NULL));
	IS(others_id, id);
	return id;
}

static void branches(void)
{
	unsigned long long first = branch();

	IS(cudaStreamEndCapture(stream, &graph), cudaErrorStreamCaptureUnjoined);
	IS(branch() == first, 0);
	IS(cudaStreamSynchronize(other), cudaErrorStreamCaptureUnsupported);
	IS(cudaLaunchHostFunc(stream, count, &runs), cudaErrorStreamCaptureInvalidated);
	IS(cudaStreamEndCapture(stream, &graph), cudaErrorStreamCaptureInvalidated);
}

static void replays(void)
{
	CUuserObject object;
	CUgraphExec executable;
	CUgraph empty;
	CUgraphExecUpdateResultInfo info;

	branch();
	OK(cudaEventRecord(event, other) ?: cudaStreamWaitEvent(stream, event, 0));
	OK(cudaStreamEndCapture(stream, &graph) ?: cudaDeviceSynchronize());
	IS(runs, 0);
	OK(cudaUserObjectCreate(&object, &destructions, count, 1, cudaUserObjectNoDestructorSync));
	OK(cudaGraphRetainUserObject(graph, object, 1, cudaGraphUserObjectMove));
	OK(cudaGraphInstantiate(&executable, graph, 0) ?: cudaGraphDestroy(graph));
	OK(cuGraphCreate(&empty, 0));
	IS(cuGraphExecUpdate(executable, empty, &info), CUDA_ERROR_GRAPH_EXEC_UPDATE_FAILURE);
	OK(cudaGraphLaunch(executable, stream) ?: cudaGraphLaunch(executable, other));
	OK(cudaStreamSynchronize(other));
	IS(runs, 2);
	IS(destructions, 0);
	OK(cudaGraphExecDestroy(executable));
	IS(destructions, 1);
}

static void per_thread_stream(void)
{
	CUresult (*begin)(CUstream, CUstreamCaptureMode);

	OK(cuGetProcAddress("cuStreamBeginCapture", (void **)&begin, 12000, CU_GET_PROC_ADDRESS_LEGACY_STREAM, NULL));
	IS(begin(NULL, CU_STREAM_CAPTURE_MODE_GLOBAL), CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED);
	OK(cuGetProcAddress("cuStreamBeginCapture", (void **)&begin, 12000,
			    CU_GET_PROC_ADDRESS_PER_THREAD_DEFAULT_STREAM, NULL));
	OK(begin(NULL, CU_STREAM_CAPTURE_MODE_GLOBAL) ?: cuStreamEndCapture(CU_STREAM_PER_THREAD, &graph));
}

int main(void)
{
	OK(cudaStreamCreate(&stream) ?: cudaStreamCreate(&other) ?: cudaEventCreate(&event));
	other_threads();
	branches();
	replays();
	per_thread_stream();
	return !!broken;
}
