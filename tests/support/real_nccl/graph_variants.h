// For lookup.cc: the older variants of the driver's functions for graphs, and their twins with _ptsz.
#pragma once

#include <cuda.h>

// cuda.h renames these to their newest variants.
#undef cuGraphAddDependencies
#undef cuGraphAddNode
#undef cuGraphExecUpdate
#undef cuGraphInstantiate
#undef cuStreamBeginCapture
#undef cuStreamGetCaptureInfo
#undef cuStreamUpdateCaptureDependencies

extern "C" {

CUresult cuGraphAddDependencies(CUgraph graph, const CUgraphNode* from, const CUgraphNode* to, size_t count) {
  return cuGraphAddDependencies_v2(graph, from, to, nullptr, count);
}
CUresult cuGraphAddNode(CUgraphNode* to, CUgraph graph, const CUgraphNode* nodes, size_t count,
                        CUgraphNodeParams* what) {
  return cuGraphAddNode_v2(to, graph, nodes, nullptr, count, what);
}
CUresult cuGraphExecUpdate(CUgraphExec executable, CUgraph graph, CUgraphNode* node, CUgraphExecUpdateResult* why) {
  CUgraphExecUpdateResultInfo info{};
  const CUresult result = cuGraphExecUpdate_v2(executable, graph, &info);
  if (node) *node = info.errorNode;
  if (why) *why = info.result;
  return result;
}
CUresult cuGraphInstantiate(CUgraphExec* to, CUgraph graph, CUgraphNode*, char*, size_t) {
  return cuGraphInstantiateWithFlags(to, graph, 0);
}
CUresult cuGraphInstantiate_v2(CUgraphExec* to, CUgraph graph, CUgraphNode*, char*, size_t) {
  return cuGraphInstantiateWithFlags(to, graph, 0);
}
CUresult cuStreamBeginCapture(CUstream stream) {
  return cuStreamBeginCapture_v2(stream, CU_STREAM_CAPTURE_MODE_GLOBAL);
}
CUresult cuStreamGetCaptureInfo(CUstream stream, CUstreamCaptureStatus* status, cuuint64_t* id) {
  return cuStreamGetCaptureInfo_v3(stream, status, id, nullptr, nullptr, nullptr, nullptr);
}
CUresult cuStreamGetCaptureInfo_v2(CUstream stream, CUstreamCaptureStatus* status, cuuint64_t* id, CUgraph* graph,
                                   const CUgraphNode** nodes, size_t* count) {
  return cuStreamGetCaptureInfo_v3(stream, status, id, graph, nodes, nullptr, count);
}
CUresult cuStreamUpdateCaptureDependencies(CUstream stream, CUgraphNode* nodes, size_t count, unsigned flags) {
  return cuStreamUpdateCaptureDependencies_v2(stream, nodes, nullptr, count, flags);
}

// For a twin, the null stream is the calling thread's own.
#define TWIN(name, parameters, ...) \
  CUresult name##_ptsz parameters { return name(__VA_ARGS__); }
#define OWN(stream) (stream ? stream : CU_STREAM_PER_THREAD)

TWIN(cuGraphInstantiateWithParams, (CUgraphExec * to, CUgraph graph, CUDA_GRAPH_INSTANTIATE_PARAMS* how), to, graph,
     how)
TWIN(cuGraphLaunch, (CUgraphExec executable, CUstream stream), executable, OWN(stream))
TWIN(cuStreamBeginCapture, (CUstream stream), OWN(stream))
TWIN(cuStreamBeginCapture_v2, (CUstream stream, CUstreamCaptureMode mode), OWN(stream), mode)
TWIN(cuStreamBeginCaptureToGraph,
     (CUstream stream, CUgraph graph, const CUgraphNode* nodes, const CUgraphEdgeData* edges, size_t count,
      CUstreamCaptureMode mode),
     OWN(stream), graph, nodes, edges, count, mode)
TWIN(cuStreamEndCapture, (CUstream stream, CUgraph* to), OWN(stream), to)
TWIN(cuStreamGetCaptureInfo, (CUstream stream, CUstreamCaptureStatus* status, cuuint64_t* id), OWN(stream), status, id)
TWIN(cuStreamGetCaptureInfo_v2,
     (CUstream stream, CUstreamCaptureStatus* status, cuuint64_t* id, CUgraph* graph, const CUgraphNode** nodes,
      size_t* count),
     OWN(stream), status, id, graph, nodes, count)
TWIN(cuStreamGetCaptureInfo_v3,
     (CUstream stream, CUstreamCaptureStatus* status, cuuint64_t* id, CUgraph* graph, const CUgraphNode** nodes,
      const CUgraphEdgeData** edges, size_t* count),
     OWN(stream), status, id, graph, nodes, edges, count)
TWIN(cuStreamIsCapturing, (CUstream stream, CUstreamCaptureStatus* status), OWN(stream), status)
}
