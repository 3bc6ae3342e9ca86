// The job's captures, graphs and executable graphs, each with the NCCL calls in it.
//
// Invariant: a graph is in the table only while the job owns it. The body of a conditional node and the graph
// inside a child node belong to the driver. We don't know how often they run, so they are never in the table.
#pragma once

#include <list>
#include <unordered_map>

#include "graphs.h"
#include "watched.h"

namespace cwsnap::graphs {

// Why launches can't be counted. Each begins with kInGraph, by which a take chooses its fix.
constexpr char kNested[] = "NCCL calls in a CUDA graph's conditional node, or added inside its child node";
constexpr char kFromDevice[] = "NCCL calls in a CUDA graph that the GPU can launch";
constexpr char kEdited[] = "NCCL calls in a CUDA graph with edited, disabled or removed nodes";
constexpr char kUnseen[] = "NCCL calls in a CUDA graph whose capture or instantiation was not seen";

constexpr std::chrono::milliseconds kFirstHold{200};

struct Capture {
  Stream stream;
  const void* thread;
  std::chrono::steady_clock::time_point asked;
  bool open = false;  // otherwise a take holds it
  bool begun = false;  // and no thread is ending it
  bool makes_graph = false;  // otherwise the job has given one
  Graph graph = nullptr;
};

// Never changed, only replaced: a launch reads it without a lock.
struct Instantiated {
  Instantiated(const Calls&, bool launched_from_device);

  Calls calls;
  bool from_device;
  // The calls again, in the form that is fastest for a launch.
  std::vector<std::pair<uint64_t*, uint64_t>> raises;
  std::set<const CommRank*> ranks;
};
using Instance = std::shared_ptr<const Instantiated>;

class Table {
 public:
  // The process's mutex guards these.
  std::list<Capture> captures;
  std::map<Graph, Calls> graphs;
  std::set<CommRank*> captured_ranks;  // those that have ever had a call captured
  std::chrono::milliseconds hold = kFirstHold;

  // These need no mutex.
  std::atomic<bool> any_calls{false};  // have ever been captured
  std::atomic<int> capture_count{0};
  Instance find(Executable);                // null if we have not seen it
  Instance exchange(Executable, Instance);  // null removes it
  bool executables_use_living_rank();       // this one needs the process's mutex

 private:
  // Of its own, so that a launch without NCCL calls never waits for a take. Taken after the process's mutex.
  std::mutex mutex_;
  std::unordered_map<Executable, Instance> executables_;
};

Table& table();

// The rest needs the process's mutex. A function that takes the lock may wait for the end of a take, so that a
// refusal never begins after the ranks were armed. Any reference into the table is invalid afterwards.

// Refuses takes until the communicators of these calls end: their counts may be wrong from now on.
void refuse(Lock&, Calls, const char* why);
// For a graph that we don't know, and that may therefore hold any call that was ever captured.
Calls refuse_all(Lock&, const char* why);
Calls calls_in(Lock&, Graph);
Instance instance_of(Lock&, Executable);
void start_graph(Graph, const Calls&);
void add_calls(Lock&, Graph to, const Calls&);
// Takes a graph out of the table. Returns its calls, or nothing if it was not there.
std::optional<Calls> remove(Graph);
// Why calls that are now captured into this graph can't be counted; null if they can.
const char* why_uncountable(Graph);

Stream explicit_stream(Stream);  // needs no mutex

}  // namespace cwsnap::graphs
