#include "table.h"

#include <algorithm>

#include "../gate.h"

namespace cwsnap::graphs {
namespace {

std::atomic<Table*> the_table;
// The first of each kind that the job has found. A forked child keeps them, as it keeps the functions.
std::atomic<const std::string*> unknown_for_captures, unknown_for_graphs;

bool uses_living_rank(const Calls& calls) {
  return std::any_of(calls.begin(), calls.end(), [](const auto& one) { return !one.second.comm->gone; });
}

}  // namespace

Instantiated::Instantiated(const Calls& given, bool launched_from_device)
    : calls(given), from_device(launched_from_device) {
  for (const auto& [counter, repeats] : calls) {
    raises.emplace_back(counter, repeats.times);
    ranks.insert(repeats.comm);
  }
}

// Never destroyed: jobs destroy graphs from exit handlers.
Table& table() {
  if (!the_table) {
    Table *none = nullptr, *made = new Table;
    if (!the_table.compare_exchange_strong(none, made)) delete made;
  }
  return *the_table;
}

void forget() { the_table = nullptr; }

Instance Table::find(Executable executable) {
  const Lock lock(mutex_);
  const auto found = executables_.find(executable);
  return found == executables_.end() ? nullptr : found->second;
}

Instance Table::exchange(Executable executable, Instance next) {
  const Lock lock(mutex_);
  const Instance before = std::exchange(executables_[executable], next);
  if (!next) executables_.erase(executable);
  return before;
}

bool Table::executables_use_living_rank() {
  const Lock lock(mutex_);
  return std::any_of(executables_.begin(), executables_.end(),
                     [](const auto& one) { return uses_living_rank(one.second->calls); });
}

void refuse(Lock& lock, Calls calls, const char* why) {
  if (calls.empty()) return;
  Process& self = process();
  self.changed.wait(lock, [&] { return may_pass(self, Call::uncounted); });
  for (const auto& [counter, repeats] : calls) repeats.comm->refusals[why] = 1;
}

Calls refuse_all(Lock& lock, const char* why) {
  Calls possible;
  for (CommRank* comm : table().captured_ranks)
    if (!comm->gone) possible[&comm->calls] = {comm, 0};
  refuse(lock, possible, why);
  return possible;
}

Calls calls_in(Lock& lock, Graph graph) {
  const auto found = table().graphs.find(graph);
  return found == table().graphs.end() ? refuse_all(lock, kUnseen) : found->second;
}

Instance instance_of(Lock& lock, Executable executable) {
  if (const Instance known = table().find(executable)) return known;
  return std::make_shared<Instantiated>(refuse_all(lock, kUnseen), false);
}

void start_graph(Graph graph, const Calls& calls) {
  remove(graph);  // left by a context that was destroyed
  table().graphs[graph] = calls;
}

void add_calls(Lock& lock, Graph to, const Calls& calls) {
  const auto found = table().graphs.find(to);
  if (found == table().graphs.end()) return refuse(lock, calls, kNested);
  for (const auto& [counter, repeats] : calls)
    found->second.try_emplace(counter, Repeats{repeats.comm, 0}).first->second.times += repeats.times;
}

std::optional<Calls> remove(Graph graph) {
  const auto removed = table().graphs.extract(graph);
  if (!removed) return {};
  // A group that is still open would take its calls back from freed memory.
  auto& effects = process().effects;
  for (const auto& one : removed.mapped()) {
    const auto points_here = [&](const Effect& effect) { return effect.counter == &one.second.times; };
    effects.erase(std::remove_if(effects.begin(), effects.end(), points_here), effects.end());
  }
  return removed.mapped();
}

void add_refusals(std::set<std::string>& found) {
  Table& known = table();
  if (const std::string* name = unknown_for_captures; name && !process().living.empty())
    found.insert(*name + ", which is unknown and may hide a graph's capture");
  const auto lives = [](const CommRank* comm) { return !comm->gone; };
  if (std::none_of(known.captured_ranks.begin(), known.captured_ranks.end(), lives)) return;
  // The CUDA runtime looks every function up at its start, so this alone must not refuse a job.
  if (const std::string* name = unknown_for_graphs) found.insert(kInGraph + (", and the unknown " + *name));
  const auto has_calls = [](const auto& one) { return uses_living_rank(one.second); };
  if (std::any_of(known.graphs.begin(), known.graphs.end(), has_calls) || known.executables_use_living_rank())
    found.insert(kInGraph);
}

bool is_graph_function(std::string_view name) {
  return name.substr(0, 7) == "cuGraph" || name.substr(0, 8) == "cuStream";
}

void note_unknown_variant(std::string_view name) {
  auto& first = name.find("apture") == name.npos ? unknown_for_graphs : unknown_for_captures;
  const std::string *none = nullptr, *made = new std::string(name);
  if (!first.compare_exchange_strong(none, made)) delete made;
}

}  // namespace cwsnap::graphs
