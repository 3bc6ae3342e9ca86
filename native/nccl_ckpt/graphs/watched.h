// The driver's functions that make, change or launch graphs. driver/hooks.cc runs these around them: each takes
// the driver's function, calls it without a lock, and returns its result.
#pragma once

#include "../abi.h"

namespace cwsnap::graphs {

// The types of cuda.h, as far as we read them.
using CuResult = int;
using Graph = void*;
using Executable = void*;  // CUgraphExec
using Node = void*;
using Data = void*;  // any pointer that we only pass on

constexpr CuResult kIllegalState = 401, kNotSupported = 801;

// The start of CUgraphNodeParams.
struct NodeParameters {
  enum : int { kernel = 0, host = 3, child_graph = 4 };
  int type, reserved[3];
  Graph child;   // these two only for a child graph
  int is_moved;  // into its parent, and not cloned
};

// The start of CUDA_GRAPH_INSTANTIATE_PARAMS.
struct InstantiateParameters {
  uint64_t flags;
};

template <typename... Arguments>
using Driver = CuResult (*)(Arguments...);

// captures.cc
CuResult begin_capture_v1(Driver<Stream>, Stream);
CuResult begin_capture(Driver<Stream, int>, Stream, int);
CuResult begin_capture_to(Driver<Stream, Graph, Data, Data, size_t, int>,
                          Stream, Graph, Data, Data, size_t, int);
CuResult begin_recapture(Driver<Stream, int, Graph, Data, Data>, Stream, int, Graph, Data, Data);
CuResult end_capture(Driver<Stream, Graph*>, Stream, Graph*);
CuResult destroy_stream(Driver<Stream>, Stream);

// copies.cc
CuResult create(Driver<Graph*, unsigned>, Graph*, unsigned);
CuResult clone(Driver<Graph*, Graph>, Graph*, Graph);
CuResult destroy(Driver<Graph>, Graph);
CuResult destroy_executable(Driver<Executable>, Executable);
CuResult add_child(Driver<Node*, Graph, Data, size_t, Graph>, Node*, Graph, Data, size_t, Graph);
CuResult add_node_v1(Driver<Node*, Graph, Data, size_t, NodeParameters*>,
                     Node*, Graph, Data, size_t, NodeParameters*);
CuResult add_node(Driver<Node*, Graph, Data, Data, size_t, NodeParameters*>,
                  Node*, Graph, Data, Data, size_t, NodeParameters*);
CuResult instantiate_v1(Driver<Executable*, Graph, Data, Data, size_t>,
                        Executable*, Graph, Data, Data, size_t);
CuResult instantiate(Driver<Executable*, Graph, uint64_t>, Executable*, Graph, uint64_t);
CuResult instantiate_with(Driver<Executable*, Graph, InstantiateParameters*>,
                          Executable*, Graph, InstantiateParameters*);
CuResult update_v1(Driver<Executable, Graph, Data, Data>, Executable, Graph, Data, Data);
CuResult update(Driver<Executable, Graph, Data>, Executable, Graph, Data);
CuResult destroy_node(Driver<Node>, Node);
CuResult set_arguments(Driver<Node, Data>, Node, Data);
CuResult set_node(Driver<Node, NodeParameters*>, Node, NodeParameters*);
CuResult set_attribute(Driver<Node, int, Data>, Node, int, Data);
CuResult set_enabled(Driver<Executable, Node, unsigned>, Executable, Node, unsigned);
CuResult set_executable_arguments(Driver<Executable, Node, Data>, Executable, Node, Data);
CuResult set_executable_child(Driver<Executable, Node, Graph>, Executable, Node, Graph);
CuResult set_executable_node(Driver<Executable, Node, NodeParameters*>, Executable, Node, NodeParameters*);

// launches.cc
CuResult launch(Driver<Executable, Stream>, Executable, Stream);

}  // namespace cwsnap::graphs

// As CW_WATCHED_FUNCTIONS in driver/hooks.cc.
#define CW_GRAPH_FUNCTIONS(X)                                                                               \
  X(cuStreamBeginCapture, graphs::begin_capture_v1, (Stream a), (a))                                        \
  X(cuStreamBeginCapture_ptsz, graphs::begin_capture_v1, (Stream a), (a))                                   \
  X(cuStreamBeginCapture_v2, graphs::begin_capture, (Stream a, int b), (a, b))                              \
  X(cuStreamBeginCapture_v2_ptsz, graphs::begin_capture, (Stream a, int b), (a, b))                         \
  X(cuStreamBeginCaptureToGraph, graphs::begin_capture_to,                                                  \
    (Stream a, void* b, void* c, void* d, size_t e, int f), (a, b, c, d, e, f))                             \
  X(cuStreamBeginCaptureToGraph_ptsz, graphs::begin_capture_to,                                             \
    (Stream a, void* b, void* c, void* d, size_t e, int f), (a, b, c, d, e, f))                             \
  X(cuStreamBeginRecaptureToGraph, graphs::begin_recapture,                                                 \
    (Stream a, int b, void* c, void* d, void* e), (a, b, c, d, e))                                          \
  X(cuStreamBeginRecaptureToGraph_ptsz, graphs::begin_recapture,                                            \
    (Stream a, int b, void* c, void* d, void* e), (a, b, c, d, e))                                          \
  X(cuStreamEndCapture, graphs::end_capture, (Stream a, void** b), (a, b))                                  \
  X(cuStreamEndCapture_ptsz, graphs::end_capture, (Stream a, void** b), (a, b))                             \
  X(cuStreamDestroy, graphs::destroy_stream, (Stream a), (a))                                               \
  X(cuStreamDestroy_v2, graphs::destroy_stream, (Stream a), (a))                                            \
  X(cuGraphCreate, graphs::create, (void** a, unsigned b), (a, b))                                          \
  X(cuGraphClone, graphs::clone, (void** a, void* b), (a, b))                                               \
  X(cuGraphDestroy, graphs::destroy, (void* a), (a))                                                        \
  X(cuGraphExecDestroy, graphs::destroy_executable, (void* a), (a))                                         \
  X(cuGraphAddChildGraphNode, graphs::add_child,                                                            \
    (void** a, void* b, void* c, size_t d, void* e), (a, b, c, d, e))                                       \
  X(cuGraphAddNode, graphs::add_node_v1,                                                                    \
    (void** a, void* b, void* c, size_t d, graphs::NodeParameters* e), (a, b, c, d, e))                     \
  X(cuGraphAddNode_v2, graphs::add_node,                                                                    \
    (void** a, void* b, void* c, void* d, size_t e, graphs::NodeParameters* f), (a, b, c, d, e, f))         \
  X(cuGraphAddNode_v3, graphs::add_node,                                                                    \
    (void** a, void* b, void* c, void* d, size_t e, graphs::NodeParameters* f), (a, b, c, d, e, f))         \
  X(cuGraphInstantiate, graphs::instantiate_v1,                                                             \
    (void** a, void* b, void* c, void* d, size_t e), (a, b, c, d, e))                                       \
  X(cuGraphInstantiate_v2, graphs::instantiate_v1,                                                          \
    (void** a, void* b, void* c, void* d, size_t e), (a, b, c, d, e))                                       \
  X(cuGraphInstantiateWithFlags, graphs::instantiate, (void** a, void* b, uint64_t c), (a, b, c))           \
  X(cuGraphInstantiateWithParams, graphs::instantiate_with,                                                 \
    (void** a, void* b, graphs::InstantiateParameters* c), (a, b, c))                                       \
  X(cuGraphInstantiateWithParams_ptsz, graphs::instantiate_with,                                            \
    (void** a, void* b, graphs::InstantiateParameters* c), (a, b, c))                                       \
  X(cuGraphExecUpdate, graphs::update_v1, (void* a, void* b, void* c, void* d), (a, b, c, d))               \
  X(cuGraphExecUpdate_v2, graphs::update, (void* a, void* b, void* c), (a, b, c))                           \
  X(cuGraphDestroyNode, graphs::destroy_node, (void* a), (a))                                               \
  X(cuGraphKernelNodeSetParams, graphs::set_arguments, (void* a, void* b), (a, b))                          \
  X(cuGraphKernelNodeSetParams_v2, graphs::set_arguments, (void* a, void* b), (a, b))                       \
  X(cuGraphHostNodeSetParams, graphs::set_arguments, (void* a, void* b), (a, b))                            \
  X(cuGraphNodeSetParams, graphs::set_node, (void* a, graphs::NodeParameters* b), (a, b))                   \
  X(cuGraphNodeSetParams_v2, graphs::set_node, (void* a, graphs::NodeParameters* b), (a, b))                \
  X(cuGraphKernelNodeSetAttribute, graphs::set_attribute, (void* a, int b, void* c), (a, b, c))             \
  X(cuGraphNodeSetEnabled, graphs::set_enabled, (void* a, void* b, unsigned c), (a, b, c))                  \
  X(cuGraphExecKernelNodeSetParams, graphs::set_executable_arguments,                                       \
    (void* a, void* b, void* c), (a, b, c))                                                                 \
  X(cuGraphExecKernelNodeSetParams_v2, graphs::set_executable_arguments,                                    \
    (void* a, void* b, void* c), (a, b, c))                                                                 \
  X(cuGraphExecHostNodeSetParams, graphs::set_executable_arguments, (void* a, void* b, void* c), (a, b, c)) \
  X(cuGraphExecChildGraphNodeSetParams, graphs::set_executable_child,                                       \
    (void* a, void* b, void* c), (a, b, c))                                                                 \
  X(cuGraphExecNodeSetParams, graphs::set_executable_node,                                                  \
    (void* a, void* b, graphs::NodeParameters* c), (a, b, c))                                               \
  X(cuGraphLaunch, graphs::launch, (void* a, Stream b), (a, b))                                             \
  X(cuGraphLaunch_ptsz, graphs::launch, (void* a, Stream b), (a, b))
