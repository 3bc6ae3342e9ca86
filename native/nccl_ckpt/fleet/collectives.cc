#include "collectives.h"

#include <algorithm>
#include <cstdlib>

#include "../network/variables.h"

namespace cwsnap::collectives {
namespace {

constexpr int kBytes = 0, kSum = 0, kRoot = 0;  // ncclInt8, ncclSum

// ncclSimInfo_t.
struct Estimate {
  size_t size = sizeof(Estimate);
  unsigned magic = 0x74685283;
  unsigned version = 22200;
  float microseconds = -1;
};

}  // namespace

Result Collective::call(const void* in, void* out, Handle real, Stream stream) const {
  switch (kind) {
    case CollectiveKind::all_reduce:
      return REAL(ncclAllReduce)(in, out, bytes, kBytes, kSum, real, stream);
    case CollectiveKind::reduce_scatter:
      return REAL(ncclReduceScatter)(in, out, bytes, kBytes, kSum, real, stream);
    case CollectiveKind::reduce:
      return REAL(ncclReduce)(in, out, bytes, kBytes, kSum, kRoot, real, stream);
    case CollectiveKind::all_gather:
      return REAL(ncclAllGather)(in, out, bytes, kBytes, real, stream);
    case CollectiveKind::broadcast:
      return REAL(ncclBroadcast)(in, out, bytes, kBytes, kRoot, real, stream);
  }
  return kInvalidArgument;
}

void read_settings(Process& self) {
  using network::is_zero;
  // The function came with lazy connections, in NCCL 2.22.
  self.connects_lazily = nccl_symbol("ncclGroupSimulateEnd") && !is_zero("NCCL_RUNTIME_CONNECT");
  self.forbids_simulating = is_zero("NCCL_COMM_BLOCKING");
  for (const char* name : {"NCCL_CHECK_POINTERS", "NCCL_CHECK_MODE"})  // NCCL then rejects a call without buffers
    self.forbids_simulating |= getenv(name) && !is_zero(name);
}

void note(Call& call, CollectiveKind kind, size_t count, int type) {
  const bool is_known_type = static_cast<size_t>(type) < std::size(kTypeSizes);
  // No count tells a take that all ranks have captured a call.
  if (!call.self.connects_lazily || call.capture || !is_known_type) return;
  const uint64_t bytes = count * kTypeSizes[type];
  if (!bytes) return;
  UsedCollective& used = call.comm->used[{kind, __builtin_clzll(bytes)}];
  if (!used.calls) used.bytes = bytes;
  call.count(used.calls);  // which is taken back if NCCL rejects the call
}

bool can_simulate(const Process& self) {
  // NCCL hands the group of a non-blocking communicator to a thread, which launches it even if it is a simulation.
  const auto blocks = [](const CommRank* comm) { return !comm->config || comm->config->blocking(); };
  return !self.forbids_simulating && std::all_of(self.living.begin(), self.living.end(), blocks);
}

std::vector<Collective> to_repeat(const CommRank& comm, bool simulated) {
  std::vector<Collective> repeated;
  bool needs_ring = false;
  for (const auto& [size_class, used] : comm.used) {
    if (!used.calls || comm.size == 1) continue;
    const CollectiveKind kind = size_class.first;
    const bool is_per_rank = kind == CollectiveKind::all_gather || kind == CollectiveKind::reduce_scatter;
    if (simulated || used.bytes <= kBufferBytes / (is_per_rank ? comm.size : 1))
      repeated.push_back({kind, used.bytes});
    else
      needs_ring = true;
  }
  if (needs_ring) repeated.push_back({CollectiveKind::broadcast, 1});
  return repeated;
}

Result simulate(const Collective& collective, const Armed& armed, const std::vector<Handle>& reals,
                const std::vector<Stream>& streams) {
  if (const Result failed = REAL(ncclGroupStart)()) return failed;
  Result result = kSuccess;
  for (size_t i = 0; i < reals.size() && !result; ++i)
    result = cuda::use(armed.ranks[i]->context) ? kCudaError : collective.call(nullptr, nullptr, reals[i], streams[i]);
  Estimate estimate;
  const Result ended = REAL(ncclGroupSimulateEnd)(&estimate);
  if (!result) result = ended;
  // An NCCL that rejects such a call does so on all ranks, and connects them in the job's own call.
  return result == kInvalidArgument || result == kInvalidUsage ? kSuccess : result;
}

}  // namespace cwsnap::collectives
