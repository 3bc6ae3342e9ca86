// Carries a graph's NCCL calls into its clones, its parents and its executable graphs, and refuses the edits
// after which we can't tell what a launch runs.
#include "../driver/hooks.h"
#include "table.h"

namespace cwsnap::graphs {
namespace {

constexpr uint64_t kDeviceLaunch = 4;  // CUDA_GRAPH_INSTANTIATE_FLAG_DEVICE_LAUNCH
constexpr int kDeviceUpdatable = 13;   // CU_LAUNCH_ATTRIBUTE_DEVICE_UPDATABLE_KERNEL_NODE

void start_executable(Executable executable, Graph graph, uint64_t flags) {
  Lock lock(process().mutex);
  const Instance made = std::make_shared<Instantiated>(calls_in(lock, graph), flags & kDeviceLaunch);
  if (made->from_device) refuse(lock, made->calls, kFromDevice);
  table().exchange(executable, made);
}

void update_executable(Executable executable, Graph graph) {
  Lock lock(process().mutex);
  const Instance before = instance_of(lock, executable);
  Calls next = calls_in(lock, graph);
  if (before->from_device) refuse(lock, next, kFromDevice);
  // It may still hold NCCL's objects of the old calls, for which ncclCommDestroy would wait.
  for (const auto& [counter, repeats] : before->calls)
    if (!repeats.comm->gone) next.try_emplace(counter, Repeats{repeats.comm, 0});
  table().exchange(executable, std::make_shared<Instantiated>(next, before->from_device));
}

void adopt(Graph parent, Graph child, bool moved) {
  Lock lock(process().mutex);
  add_calls(lock, parent, calls_in(lock, child));
  if (moved) remove(child);
}

void adopt(Graph parent, const NodeParameters& node) {
  if (node.type == NodeParameters::child_graph) adopt(parent, node.child, node.is_moved);
}

// NCCL's calls become kernel nodes and host nodes, which may lie in a child graph.
bool may_be_nccls(const NodeParameters& node) {
  return node.type == NodeParameters::kernel || node.type == NodeParameters::host ||
         node.type == NodeParameters::child_graph;
}

Graph child_of(const NodeParameters& node) {
  return node.type == NodeParameters::child_graph ? node.child : nullptr;
}

// Returns null if the driver is older than CUDA 13.1.
Graph graph_of(Node node) {
  const auto ask = reinterpret_cast<Driver<Node, Graph*>>(driver::function("cuGraphNodeGetContainingGraph"));
  Graph graph = nullptr;
  return ask && !ask(node, &graph) ? graph : nullptr;
}

// Runs an edit of a graph's node. `child` is the graph that the edit puts into the node, if any.
template <typename Edit>
CuResult edit_graph(Node node, Graph child, Edit edit) {
  if (!table().any_calls) return edit();
  const Graph graph = graph_of(node);  // first, because the edit may destroy the node
  if (const CuResult failed = edit()) return failed;
  Lock lock(process().mutex);
  if (child) refuse(lock, calls_in(lock, child), kEdited);
  if (const auto found = table().graphs.find(graph); found != table().graphs.end())
    refuse(lock, found->second, kEdited);
  else
    refuse_all(lock, kEdited);
  return 0;
}

// Takes the driver's result of an edit of an executable graph, and returns it.
CuResult executable_edited(CuResult failed, Executable executable, Graph child = nullptr) {
  if (failed || !table().any_calls) return failed;
  Lock lock(process().mutex);
  if (child) refuse(lock, calls_in(lock, child), kEdited);
  refuse(lock, instance_of(lock, executable)->calls, kEdited);
  return 0;
}

}  // namespace

CuResult create(Driver<Graph*, unsigned> real, Graph* made, unsigned flags) {
  if (const CuResult failed = real(made, flags)) return failed;
  const Lock lock(process().mutex);
  start_graph(*made, {});
  return 0;
}

CuResult clone(Driver<Graph*, Graph> real, Graph* made, Graph original) {
  if (const CuResult failed = real(made, original)) return failed;
  Lock lock(process().mutex);
  start_graph(*made, calls_in(lock, original));
  return 0;
}

// Both kinds leave the table first, since the driver may give their address to another thread at once.
CuResult destroy(Driver<Graph> real, Graph graph) {
  Lock lock(process().mutex);
  const std::optional<Calls> calls = remove(graph);
  lock.unlock();
  const CuResult failed = real(graph);
  lock.lock();
  if (failed && calls) start_graph(graph, *calls);
  return failed;
}

CuResult destroy_executable(Driver<Executable> real, Executable executable) {
  const Instance instance = table().exchange(executable, nullptr);
  const CuResult failed = real(executable);
  if (failed) table().exchange(executable, instance);
  return failed;
}

CuResult add_child(Driver<Node*, Graph, Data, size_t, Graph> real, Node* made, Graph parent, Data dependencies,
                   size_t count, Graph child) {
  const CuResult failed = real(made, parent, dependencies, count, child);
  if (!failed) adopt(parent, child, false);
  return failed;
}

CuResult add_node_v1(Driver<Node*, Graph, Data, size_t, NodeParameters*> real, Node* made, Graph parent,
                     Data dependencies, size_t count, NodeParameters* node) {
  if (!node) return real(made, parent, dependencies, count, node);
  const NodeParameters given = *node;  // the driver writes into them
  const CuResult failed = real(made, parent, dependencies, count, node);
  if (!failed) adopt(parent, given);
  return failed;
}

CuResult add_node(Driver<Node*, Graph, Data, Data, size_t, NodeParameters*> real, Node* made, Graph parent,
                  Data dependencies, Data edges, size_t count, NodeParameters* node) {
  if (!node) return real(made, parent, dependencies, edges, count, node);
  const NodeParameters given = *node;
  const CuResult failed = real(made, parent, dependencies, edges, count, node);
  if (!failed) adopt(parent, given);
  return failed;
}

CuResult instantiate_v1(Driver<Executable*, Graph, Data, Data, size_t> real, Executable* made, Graph graph,
                        Data bad_node, Data log, size_t log_size) {
  const CuResult failed = real(made, graph, bad_node, log, log_size);
  if (!failed) start_executable(*made, graph, 0);
  return failed;
}

CuResult instantiate(Driver<Executable*, Graph, uint64_t> real, Executable* made, Graph graph, uint64_t flags) {
  const CuResult failed = real(made, graph, flags);
  if (!failed) start_executable(*made, graph, flags);
  return failed;
}

CuResult instantiate_with(Driver<Executable*, Graph, InstantiateParameters*> real, Executable* made, Graph graph,
                          InstantiateParameters* parameters) {
  const CuResult failed = real(made, graph, parameters);
  if (!failed) start_executable(*made, graph, parameters->flags);
  return failed;
}

CuResult update_v1(Driver<Executable, Graph, Data, Data> real, Executable executable, Graph graph, Data bad_node,
                   Data outcome) {
  const CuResult failed = real(executable, graph, bad_node, outcome);
  if (!failed) update_executable(executable, graph);
  return failed;
}

CuResult update(Driver<Executable, Graph, Data> real, Executable executable, Graph graph, Data outcome) {
  const CuResult failed = real(executable, graph, outcome);
  if (!failed) update_executable(executable, graph);
  return failed;
}

CuResult destroy_node(Driver<Node> real, Node node) {
  return edit_graph(node, nullptr, [&] { return real(node); });
}

CuResult set_arguments(Driver<Node, Data> real, Node node, Data arguments) {
  return edit_graph(node, nullptr, [&] { return real(node, arguments); });
}

CuResult set_node(Driver<Node, NodeParameters*> real, Node node, NodeParameters* next) {
  if (!next || !may_be_nccls(*next)) return real(node, next);
  return edit_graph(node, child_of(*next), [&] { return real(node, next); });
}

CuResult set_attribute(Driver<Node, int, Data> real, Node node, int attribute, Data value) {
  if (attribute != kDeviceUpdatable) return real(node, attribute, value);
  return edit_graph(node, nullptr, [&] { return real(node, attribute, value); });
}

CuResult set_enabled(Driver<Executable, Node, unsigned> real, Executable executable, Node node, unsigned on) {
  const CuResult failed = real(executable, node, on);
  return on ? failed : executable_edited(failed, executable);
}

CuResult set_executable_arguments(Driver<Executable, Node, Data> real, Executable executable, Node node,
                                  Data arguments) {
  return executable_edited(real(executable, node, arguments), executable);
}

CuResult set_executable_child(Driver<Executable, Node, Graph> real, Executable executable, Node node,
                              Graph child) {
  return executable_edited(real(executable, node, child), executable, child);
}

CuResult set_executable_node(Driver<Executable, Node, NodeParameters*> real, Executable executable, Node node,
                             NodeParameters* next) {
  if (!next || !may_be_nccls(*next)) return real(executable, node, next);
  const Graph child = child_of(*next);
  return executable_edited(real(executable, node, next), executable, child);
}

}  // namespace cwsnap::graphs
