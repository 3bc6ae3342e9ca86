// Has NCCL connect a recreated communicator for the collectives that the job has used, and for no others.
//
// NCCL connects an algorithm's ring or tree in the first collective that needs it, and blocks each rank there until
// all have come. It chooses the algorithm by the collective's kind and size. So UP repeats one of each, in one of two
// ways, which must be the same on all ranks:
//
// - A group that ncclGroupSimulateEnd ends is connected but not launched, so it needs no buffers (groupLaunch in
//   NCCL's group.cc).
// - Where that is not possible, the small collectives really run. A broadcast stands for the large ones, since it
//   always uses the ring.
//
// Invariant: at a quiesce point, all ranks of a communicator have noted the same collectives.
#pragma once

#include "../gate.h"

namespace cwsnap::collectives {

constexpr size_t kBufferBytes = 1 << 20;  // for the input of a collective that really runs, and for its output

struct Collective {
  CollectiveKind kind;
  size_t bytes;

  Result call(const void* in, void* out, Handle real, Stream) const;
};

// Call it once NCCL has read its variables. Needs the mutex.
void read_settings(Process&);

// Notes a call of the job. `count` and `type` are its arguments.
void note(Call&, CollectiveKind, size_t count, int type);

// Whether NCCL would only simulate, on all communicators of this process. Needs the mutex.
bool can_simulate(const Process&);

// What UP repeats, in the same order on all ranks. Needs the mutex.
std::vector<Collective> to_repeat(const CommRank&, bool simulated);

// Waits for all ranks of the communicator. `reals` are the new handles of `armed.ranks`.
Result simulate(const Collective&, const Armed& armed, const std::vector<Handle>& reals, const std::vector<Stream>&);

}  // namespace cwsnap::collectives
