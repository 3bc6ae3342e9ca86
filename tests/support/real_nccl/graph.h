// CUDA graphs: what capture.cc records, and graphs.cc copies and replays.
//
// Not done: conditional nodes, memory nodes, data on edges, and the legacy stream's ties to blocking streams.
#pragma once

#include <list>
#include <mutex>
#include <vector>

#include "gpu.h"

namespace gpu {

// Guards all captures, events and graphs. Never destroyed: threads still use it at exit.
inline std::mutex& graph_mutex = *new std::mutex;

struct Capture;
using Nodes = std::vector<CUgraphNode>;

struct Event {
  Marker marker;                     // null until it is recorded outside a capture
  std::shared_ptr<Capture> capture;  // if its last record was captured
  Nodes nodes;                       // what that record stands for
};

// A node's work. `start` runs in each replay, when the node's dependencies are done.
struct Action {
  CUgraphNodeType type;
  std::function<Task()> start = nullptr;
  std::shared_ptr<Event> event = nullptr;  // of a node that records it or waits for it
};

}  // namespace gpu

struct CUevent_st {
  std::shared_ptr<gpu::Event> state = std::make_shared<gpu::Event>();
};

struct CUgraphNode_st {
  gpu::Action action;
  gpu::Nodes dependencies;
  std::shared_ptr<CUgraph_st> child = nullptr;
  CUgraphNode original = nullptr;  // of a copy
  bool captured = false;
};

// Its handle is valid while it lives. The caller holds `graph_mutex` for all of this.
struct CUgraph_st {
  CUgraph_st();
  CUgraph_st(const CUgraph_st& other);
  ~CUgraph_st();
  static bool exists(CUgraph graph);
  CUgraphNode add(gpu::Action action, gpu::Nodes dependencies);

  std::list<CUgraphNode_st> nodes;
  std::vector<std::shared_ptr<CUuserObject_st>> user_objects;
};

namespace gpu {

// The stream that a handle means in the calling thread.
CUstream stream_of(CUstream handle);
Task task_of(std::function<void()> call);
Task task_that_awaits(Marker marker);

// Adds a node if the stream is being captured, and returns the call's result. Else the caller must do the work.
std::optional<CUresult> capture(CUstream stream, Action action);
// Captures the call, or enqueues it.
CUresult submit(CUstream stream, CUgraphNodeType type, std::function<void()> call);
CUresult launch_nccl_kernel(CUstream stream, void** extra);

// These return an error if a capture forbids the call, and then invalidate that capture.
CUresult check_unsafe_call();  // see cuThreadExchangeStreamCaptureMode in cuda.h
CUresult check_not_captured(CUstream stream);

}  // namespace gpu
