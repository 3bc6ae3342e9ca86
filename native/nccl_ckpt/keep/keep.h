// Keeps the communicators through a take, where take.h destroys them (docs/internals/keeping-communicators.md).
//
// Invariant: no step here needs another node. So a rank can resume from any state, whatever its peers have been
// told. Call the functions that take a Process with its mutex held; they return at once, false if no thread starts.
#pragma once

#include "../process.h"

namespace cwsnap::keep {

// Whether the job was started to keep its communicators.
bool wanted();
// Whether keeping was chosen by a verdict of `gpu-check`, and this process has another NCCL than those checked.
bool has_unchecked_nccl();

// Why this process can't keep its communicators; empty if it can. Takes the loader's lock, so not under ours.
std::string obstacle();

// Waits for the GPUs' work. Peers may still need our proxy threads and connections afterwards.
bool go_down(Process&);
// Gives up what the driver and criu can't save. Only once all ranks of the job are down.
bool release(Process&, bool imports);
bool resume(Process&, bool lease_expired);

}  // namespace cwsnap::keep
