// The calls of cuda_runtime_api.h for captures and graphs.
//
// As NVIDIA's runtime does, each asks cuGetProcAddress once for the driver's function. So a preloaded library sees
// these calls only if it wraps that look-up.
#include <cuda_runtime_api.h>

#include "gpu.h"

namespace {

using AnyDriverFunction = void (*)();

AnyDriverFunction driver_function(const char* name, unsigned version, unsigned long long flags) {
  void* function = nullptr;
  cudaGetDriverEntryPointByVersion(name, &function, version, flags, nullptr);
  return reinterpret_cast<AnyDriverFunction>(function);
}

// Both APIs have the same handles, numbers and layouts.
template <typename... Arguments>
cudaError_t call_as_is(AnyDriverFunction function, Arguments... arguments) {
  return static_cast<cudaError_t>(reinterpret_cast<CUresult (*)(Arguments...)>(function)(arguments...));
}

}  // namespace

// The label avoids a clash with the header's declaration. `version` chooses the variant of the driver's function.
#define FORWARD_WITH(flags, name, driver, version, parameters, ...)                      \
  cudaError_t forward_##name parameters __asm__(#name);                                  \
  cudaError_t forward_##name parameters {                                                \
    static const AnyDriverFunction function = driver_function(driver, version, flags);   \
    return call_as_is(function, __VA_ARGS__);                                            \
  }
#define FORWARD(name, driver, ...) FORWARD_WITH(cudaEnableLegacyStream, name, #driver, __VA_ARGS__)
// Code that is compiled for a default stream per thread links the name with _ptsz.
#define FORWARD_TWINS(name, driver, ...)                          \
  FORWARD_WITH(cudaEnableLegacyStream, name, #driver, __VA_ARGS__) \
  FORWARD_WITH(cudaEnablePerThreadDefaultStream, name##_ptsz, #driver, __VA_ARGS__)

FORWARD(cudaThreadExchangeStreamCaptureMode, cuThreadExchangeStreamCaptureMode, 10010, (int* mode), mode)
FORWARD_TWINS(cudaStreamBeginCapture, cuStreamBeginCapture, 10010, (CUstream stream, int mode), stream, mode)
FORWARD_TWINS(cudaStreamBeginCaptureToGraph, cuStreamBeginCaptureToGraph, 12030,
              (CUstream stream, CUgraph graph, void* nodes, void* edges, size_t count, int mode), stream, graph, nodes,
              edges, count, mode)
FORWARD_TWINS(cudaStreamEndCapture, cuStreamEndCapture, 10000, (CUstream stream, CUgraph* to), stream, to)
FORWARD_TWINS(cudaStreamIsCapturing, cuStreamIsCapturing, 10000, (CUstream stream, int* status), stream, status)
FORWARD_TWINS(cudaStreamGetCaptureInfo, cuStreamGetCaptureInfo, 12030,
              (CUstream stream, int* status, void* id, CUgraph* graph, void* nodes, void* edges, size_t* count), stream,
              status, id, graph, nodes, edges, count)

FORWARD(cudaGraphCreate, cuGraphCreate, 10000, (CUgraph * to, unsigned flags), to, flags)
FORWARD(cudaGraphClone, cuGraphClone, 10000, (CUgraph * to, CUgraph graph), to, graph)
FORWARD(cudaGraphDestroy, cuGraphDestroy, 10000, (CUgraph graph), graph)
FORWARD(cudaGraphGetNodes, cuGraphGetNodes, 10000, (CUgraph graph, void* to, size_t* count), graph, to, count)
FORWARD(cudaGraphAddChildGraphNode, cuGraphAddChildGraphNode, 10000,
        (void* to, CUgraph graph, void* nodes, size_t count, CUgraph child), to, graph, nodes, count, child)
FORWARD(cudaGraphAddEventRecordNode, cuGraphAddEventRecordNode, 11010,
        (void* to, CUgraph graph, void* nodes, size_t count, CUevent event), to, graph, nodes, count, event)

FORWARD(cudaUserObjectCreate, cuUserObjectCreate, 11030,
        (void* to, void* argument, CUhostFn destroy, unsigned count, unsigned flags), to, argument, destroy, count,
        flags)
FORWARD(cudaUserObjectRelease, cuUserObjectRelease, 11030, (CUuserObject object, unsigned count), object, count)
FORWARD(cudaGraphRetainUserObject, cuGraphRetainUserObject, 11030,
        (CUgraph graph, CUuserObject object, unsigned count, unsigned flags), graph, object, count, flags)

FORWARD(cudaGraphInstantiate, cuGraphInstantiateWithFlags, 11040, (void* to, CUgraph graph, uint64_t flags), to, graph,
        flags)
FORWARD(cudaGraphInstantiateWithFlags, cuGraphInstantiateWithFlags, 11040, (void* to, CUgraph graph, uint64_t flags),
        to, graph, flags)
FORWARD(cudaGraphExecUpdate, cuGraphExecUpdate, 12000, (CUgraphExec executable, CUgraph graph, void* info), executable,
        graph, info)
FORWARD(cudaGraphExecDestroy, cuGraphExecDestroy, 10000, (CUgraphExec executable), executable)
FORWARD_TWINS(cudaGraphLaunch, cuGraphLaunch, 10000, (CUgraphExec executable, CUstream stream), executable, stream)

// CUDA 12's names and arguments, which Debian's archive links. torch links CUDA 13's
// cudaStreamUpdateCaptureDependencies, but calls it only for conditional nodes.
FORWARD(cudaStreamGetCaptureInfo_v2, cuStreamGetCaptureInfo, 11030,
        (CUstream stream, int* status, void* id, CUgraph* graph, void* nodes, size_t* count), stream, status, id, graph,
        nodes, count)
FORWARD(cudaStreamGetCaptureInfo_v3, cuStreamGetCaptureInfo, 12030,
        (CUstream stream, int* status, void* id, CUgraph* graph, void* nodes, void* edges, size_t* count), stream,
        status, id, graph, nodes, edges, count)
FORWARD(cudaStreamUpdateCaptureDependencies, cuStreamUpdateCaptureDependencies, 11030,
        (CUstream stream, void* nodes, size_t count, unsigned flags), stream, nodes, count, flags)
FORWARD(cudaStreamUpdateCaptureDependencies_v2, cuStreamUpdateCaptureDependencies, 12030,
        (CUstream stream, void* nodes, void* edges, size_t count, unsigned flags), stream, nodes, edges, count, flags)
FORWARD(cudaGraphAddDependencies, cuGraphAddDependencies, 10000, (CUgraph graph, void* from, void* to, size_t count),
        graph, from, to, count)
FORWARD(cudaGraphAddDependencies_v2, cuGraphAddDependencies, 12030,
        (CUgraph graph, void* from, void* to, void* edges, size_t count), graph, from, to, edges, count)
