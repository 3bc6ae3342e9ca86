// Graphs, their executable copies, user objects, and the replay.
#include <algorithm>
#include <map>
#include <set>

#include "graph.h"

// Each reference is a shared pointer: the caller's, a graph's, or that of a launch that still runs.
struct CUuserObject_st {
  CUuserObject_st(CUhostFn destroy, void* argument) : destroy(destroy), argument(argument) {}
  ~CUuserObject_st() { destroy(argument); }

  const CUhostFn destroy;
  void* const argument;
  std::vector<std::shared_ptr<CUuserObject_st>> callers_references;
};

struct CUgraphExec_st {
  std::unique_ptr<CUgraph_st> graph;
  gpu::Marker last_launch = nullptr;
};

namespace {

auto& live_graphs = *new std::set<CUgraph>;
auto& live_executables = *new std::set<CUgraphExec>;

// Begins each call of this file.
std::unique_lock<std::mutex> enter_graphs() {
  gpu::enter();
  return std::unique_lock(gpu::graph_mutex);
}

// One launch of a graph, as a task. Branches run side by side.
class Replay {
 public:
  // As in a stream, events are recorded and awaited as of the launch. NCCL orders graphs and direct calls by that.
  Replay(const CUgraph_st& graph, const gpu::Marker& earlier_launch) { add(graph, {earlier_launch}); }

  gpu::Progress advance() {
    bool moved = false;
    steps_.remove_if([&](Step& step) {
      for (const gpu::Marker& marker : step.awaited)
        if (marker && !*marker) return false;
      if (step.start && !step.task) step.task = step.start();
      const gpu::Progress progress = step.task ? step.task() : gpu::Progress::kDone;
      moved |= progress != gpu::Progress::kNone;
      return *step.done = progress == gpu::Progress::kDone;
    });
    return steps_.empty() ? gpu::Progress::kDone : moved ? gpu::Progress::kSome : gpu::Progress::kNone;
  }

 private:
  using Markers = std::vector<gpu::Marker>;
  struct Step {
    Markers awaited;
    std::function<gpu::Task()> start;
    gpu::Task task = nullptr;
    gpu::Marker done = std::make_shared<std::atomic<bool>>(false);
  };

  // Returns a marker for each node.
  Markers add(const CUgraph_st& graph, const Markers& before) {
    user_objects_.insert(user_objects_.end(), graph.user_objects.begin(), graph.user_objects.end());
    std::map<const CUgraphNode_st*, gpu::Marker> added;
    Markers all = before;
    for (const CUgraphNode_st& node : graph.nodes) all.push_back(add(node, before, added));
    return all;
  }

  gpu::Marker add(const CUgraphNode_st& node, const Markers& before,
                  std::map<const CUgraphNode_st*, gpu::Marker>& added) {
    if (added.count(&node)) return added[&node];
    Step step{before, node.action.start};
    for (CUgraphNode dependency : node.dependencies) step.awaited.push_back(add(*dependency, before, added));
    if (node.child) step.awaited = add(*node.child, step.awaited);
    if (node.action.type == CU_GRAPH_NODE_TYPE_WAIT_EVENT) step.awaited.push_back(node.action.event->marker);
    if (node.action.type == CU_GRAPH_NODE_TYPE_EVENT_RECORD) {
      *node.action.event = {step.done, nullptr, {}};
      // Only the end of a stream's task wakes the threads that wait for a marker.
      step.start = [] { return gpu::task_of([] { gpu::enqueue_call(&live_graphs, [] {}); }); };
    }
    return added[&node] = steps_.emplace_back(std::move(step)).done;
  }

  std::list<Step> steps_;
  std::vector<std::shared_ptr<CUuserObject_st>> user_objects_;
};

size_t place_in(const CUgraph_st& graph, CUgraphNode node) {
  const auto is_it = [&](const CUgraphNode_st& other) { return &other == node; };
  return std::distance(graph.nodes.begin(), std::find_if(graph.nodes.begin(), graph.nodes.end(), is_it));
}

// An update may change what nodes do, but neither their types nor their edges.
CUgraphExecUpdateResult compare_graphs(const CUgraph_st& old, const CUgraph_st& next) {
  if (old.nodes.size() != next.nodes.size()) return CU_GRAPH_EXEC_UPDATE_ERROR_TOPOLOGY_CHANGED;
  for (auto a = old.nodes.begin(), b = next.nodes.begin(); a != old.nodes.end(); ++a, ++b) {
    if (!std::equal(a->dependencies.begin(), a->dependencies.end(), b->dependencies.begin(), b->dependencies.end(),
                    [&](CUgraphNode x, CUgraphNode y) { return place_in(old, x) == place_in(next, y); }))
      return CU_GRAPH_EXEC_UPDATE_ERROR_TOPOLOGY_CHANGED;
    if (a->action.type != b->action.type) return CU_GRAPH_EXEC_UPDATE_ERROR_NODE_TYPE_CHANGED;
    if (const auto result = a->child ? compare_graphs(*a->child, *b->child) : CU_GRAPH_EXEC_UPDATE_SUCCESS)
      return result;
  }
  return CU_GRAPH_EXEC_UPDATE_SUCCESS;
}

CUresult add_node(CUgraphNode* to, CUgraph graph, const CUgraphNode* dependencies, size_t count, gpu::Action action,
                  CUgraph child = nullptr) {
  const auto lock = enter_graphs();
  const bool has_child = action.type == CU_GRAPH_NODE_TYPE_GRAPH;
  if (!CUgraph_st::exists(graph) || (has_child && !CUgraph_st::exists(child))) return CUDA_ERROR_INVALID_VALUE;
  const auto copy = has_child ? std::make_shared<CUgraph_st>(*child) : nullptr;
  *to = graph->add(std::move(action), {dependencies, dependencies + count});
  (*to)->child = copy;
  return CUDA_SUCCESS;
}

}  // namespace

CUgraph_st::CUgraph_st() { live_graphs.insert(this); }
CUgraph_st::~CUgraph_st() { live_graphs.erase(this); }
bool CUgraph_st::exists(CUgraph graph) { return live_graphs.count(graph); }

CUgraph_st::CUgraph_st(const CUgraph_st& other) : CUgraph_st() {
  user_objects = other.user_objects;
  std::map<const CUgraphNode_st*, CUgraphNode> copies;
  for (const CUgraphNode_st& node : other.nodes) {
    const CUgraphNode copy = copies[&node] = add(node.action, node.dependencies);
    copy->original = const_cast<CUgraphNode>(&node);
    if (node.child) copy->child = std::make_shared<CUgraph_st>(*node.child);
  }
  for (CUgraphNode_st& node : nodes)
    for (CUgraphNode& dependency : node.dependencies) dependency = copies.at(dependency);
}

CUgraphNode CUgraph_st::add(gpu::Action action, gpu::Nodes dependencies) {
  return &nodes.emplace_back(CUgraphNode_st{std::move(action), std::move(dependencies)});
}

// Graphs.

CUresult cuGraphCreate(CUgraph* to, unsigned) {
  const auto lock = enter_graphs();
  *to = new CUgraph_st;
  return CUDA_SUCCESS;
}

CUresult cuGraphClone(CUgraph* to, CUgraph graph) {
  const auto lock = enter_graphs();
  if (!CUgraph_st::exists(graph)) return CUDA_ERROR_INVALID_VALUE;
  *to = new CUgraph_st(*graph);
  return CUDA_SUCCESS;
}

CUresult cuGraphDestroy(CUgraph graph) {
  const auto lock = enter_graphs();
  if (!CUgraph_st::exists(graph)) return CUDA_ERROR_INVALID_VALUE;
  delete graph;
  return CUDA_SUCCESS;
}

CUresult cuGraphGetNodes(CUgraph graph, CUgraphNode* to, size_t* count) {
  const auto lock = enter_graphs();
  if (!CUgraph_st::exists(graph)) return CUDA_ERROR_INVALID_VALUE;
  auto node = graph->nodes.begin();
  for (size_t i = 0; to && i < *count; ++i) to[i] = node == graph->nodes.end() ? nullptr : &*node++;
  *count = to ? std::min(*count, graph->nodes.size()) : graph->nodes.size();
  return CUDA_SUCCESS;
}

// Nodes.

CUresult cuGraphNodeGetType(CUgraphNode node, CUgraphNodeType* to) {
  *to = node->action.type;
  return CUDA_SUCCESS;
}

CUresult cuGraphChildGraphNodeGetGraph(CUgraphNode node, CUgraph* to) {
  *to = node->child.get();
  return *to ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

CUresult cuGraphAddEventRecordNode(CUgraphNode* to, CUgraph graph, const CUgraphNode* dependencies, size_t count,
                                   CUevent event) {
  return add_node(to, graph, dependencies, count, {CU_GRAPH_NODE_TYPE_EVENT_RECORD, nullptr, event->state});
}

CUresult cuGraphAddChildGraphNode(CUgraphNode* to, CUgraph graph, const CUgraphNode* dependencies, size_t count,
                                  CUgraph child) {
  return add_node(to, graph, dependencies, count, {CU_GRAPH_NODE_TYPE_GRAPH}, child);
}

CUresult cuGraphAddNode(CUgraphNode* to, CUgraph graph, const CUgraphNode* dependencies, const CUgraphEdgeData*,
                        size_t count, CUgraphNodeParams* parameters) {
  if (parameters->type == CU_GRAPH_NODE_TYPE_EMPTY) return add_node(to, graph, dependencies, count, {parameters->type});
  if (parameters->type != CU_GRAPH_NODE_TYPE_GRAPH) return CUDA_ERROR_NOT_SUPPORTED;
  return cuGraphAddChildGraphNode(to, graph, dependencies, count, parameters->graph.graph);
}

CUresult cuGraphAddDependencies(CUgraph graph, const CUgraphNode* from, const CUgraphNode* to, const CUgraphEdgeData*,
                                size_t count) {
  const auto lock = enter_graphs();
  if (!CUgraph_st::exists(graph)) return CUDA_ERROR_INVALID_VALUE;
  for (size_t i = 0; i < count; ++i) to[i]->dependencies.push_back(from[i]);
  return CUDA_SUCCESS;
}

// User objects.

CUresult cuUserObjectCreate(CUuserObject* to, void* argument, CUhostFn destroy, unsigned references, unsigned) {
  if (!references) return CUDA_ERROR_INVALID_VALUE;
  const auto object = std::make_shared<CUuserObject_st>(destroy, argument);
  object->callers_references.assign(references, object);
  *to = object.get();
  return CUDA_SUCCESS;
}

CUresult cuUserObjectRelease(CUuserObject object, unsigned count) {
  const auto lock = enter_graphs();
  if (!count || count > object->callers_references.size()) return CUDA_ERROR_INVALID_VALUE;
  const std::shared_ptr until_return = object->callers_references.back();
  object->callers_references.resize(object->callers_references.size() - count);
  return CUDA_SUCCESS;
}

CUresult cuGraphRetainUserObject(CUgraph graph, CUuserObject object, unsigned count, unsigned flags) {
  auto lock = enter_graphs();
  if (!CUgraph_st::exists(graph) || object->callers_references.empty()) return CUDA_ERROR_INVALID_VALUE;
  graph->user_objects.push_back(object->callers_references.back());
  lock.unlock();
  return flags == CU_GRAPH_USER_OBJECT_MOVE ? cuUserObjectRelease(object, count) : CUDA_SUCCESS;
}

// Executable graphs. Each is a copy: what happens to its graph afterwards does not change it.

CUresult cuGraphInstantiateWithFlags(CUgraphExec* to, CUgraph graph, unsigned long long) {
  const auto lock = enter_graphs();
  if (!CUgraph_st::exists(graph)) return CUDA_ERROR_INVALID_VALUE;
  *to = new CUgraphExec_st{std::make_unique<CUgraph_st>(*graph)};
  live_executables.insert(*to);
  return CUDA_SUCCESS;
}

CUresult cuGraphInstantiateWithParams(CUgraphExec* to, CUgraph graph, CUDA_GRAPH_INSTANTIATE_PARAMS* parameters) {
  const CUresult result = cuGraphInstantiateWithFlags(to, graph, parameters->flags);
  parameters->hErrNode_out = nullptr;
  parameters->result_out = result ? CUDA_GRAPH_INSTANTIATE_ERROR : CUDA_GRAPH_INSTANTIATE_SUCCESS;
  return result;
}

CUresult cuGraphExecUpdate(CUgraphExec executable, CUgraph graph, CUgraphExecUpdateResultInfo* info) {
  const auto lock = enter_graphs();
  if (!live_executables.count(executable) || !CUgraph_st::exists(graph)) return CUDA_ERROR_INVALID_VALUE;
  *info = {compare_graphs(*executable->graph, *graph), nullptr, nullptr};
  if (info->result) return CUDA_ERROR_GRAPH_EXEC_UPDATE_FAILURE;
  auto next = std::make_unique<CUgraph_st>(*graph);
  // The caller still names nodes by the graph that it instantiated.
  auto old = executable->graph->nodes.begin();
  for (CUgraphNode_st& node : next->nodes) node.original = old++->original;
  executable->graph = std::move(next);
  return CUDA_SUCCESS;
}

CUresult cuGraphExecChildGraphNodeSetParams(CUgraphExec executable, CUgraphNode original, CUgraph child) {
  const auto lock = enter_graphs();
  if (!live_executables.count(executable) || !CUgraph_st::exists(child)) return CUDA_ERROR_INVALID_VALUE;
  for (CUgraphNode_st& node : executable->graph->nodes) {
    if (node.original != original || !node.child || compare_graphs(*node.child, *child)) continue;
    node.child = std::make_shared<CUgraph_st>(*child);
    return CUDA_SUCCESS;
  }
  return CUDA_ERROR_INVALID_VALUE;
}

CUresult cuGraphExecDestroy(CUgraphExec executable) {
  const auto lock = enter_graphs();
  if (!live_executables.erase(executable)) return CUDA_ERROR_INVALID_VALUE;
  delete executable;
  return CUDA_SUCCESS;
}

// A launch runs behind the stream's work, and behind earlier launches of the same executable graph.
CUresult cuGraphLaunch(CUgraphExec executable, CUstream handle) {
  if (const CUresult error = gpu::check_not_captured(handle)) return error;
  const auto lock = enter_graphs();
  if (!live_executables.count(executable)) return CUDA_ERROR_INVALID_VALUE;
  const CUstream stream = gpu::stream_of(handle);
  gpu::enqueue(stream, [replay = std::make_shared<Replay>(*executable->graph, executable->last_launch)] {
    return replay->advance();
  });
  executable->last_launch = gpu::mark(stream);
  return CUDA_SUCCESS;
}
