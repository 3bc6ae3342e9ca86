// Counts a launch of a CUDA graph as the NCCL calls that were captured in it, and keeps takes and captures
// apart (docs/internals/nccl-library.md). This is what the rest of the library needs; watched.h has the hooks.
//
// Unless it says otherwise, call each function with the process's mutex held.
#pragma once

#include <string_view>

#include "../process.h"

namespace cwsnap::graphs {

// How often one launch raises a counter of this rank.
struct Repeats {
  CommRank* comm;
  uint64_t times;  // may be 0: the graph then still refers to the communicator
};
// The NCCL calls in a graph, by the counter in CommRank that they raise.
using Calls = std::map<uint64_t*, Repeats>;

// What the driver says about a stream.
struct StreamCapture {
  enum { none, active, invalidated } status = none;
  void* graph = nullptr;  // null if the driver is too old to tell
};
StreamCapture capture_of(Stream);  // without the mutex

// Returns what a captured call must raise in place of `counter`.
uint64_t& captured_counter(const StreamCapture&, CommRank&, uint64_t& counter);

bool has_open_capture();
bool this_thread_captures();
// Lets the captures begin that a frozen process has held for long, since a peer's capture may wait for them.
// Call it only while the coordinator still searches: it makes the process busy.
void admit_held_captures(Process&);

void add_refusals(std::set<std::string>&);
void forget();  // in a forked child

// These two need no mutex, and may run under the loader's lock.
bool is_graph_function(std::string_view name);
void note_unknown_variant(std::string_view name);

}  // namespace cwsnap::graphs
