#include "process.h"

#include <algorithm>

#include "graphs/graphs.h"

namespace cwsnap {
namespace {

// Handles point into read-only zeros, and are never reused. If one reaches NCCL past us, NCCL misses its
// magic number there and returns ncclInvalidArgument (CommCheck in its argcheck.cc).
constexpr size_t kMostHandles = 1 << 18, kStride = 16, kLargestComm = 4 << 20;
std::atomic<uintptr_t> zeros;
size_t handles, inherited;
std::atomic<Process*> instance;

uint64_t count_of(const std::map<int, uint64_t>& counts, int peer) {
  const auto found = counts.find(peer);
  return found == counts.end() ? 0 : found->second;
}

}  // namespace

// Never destroyed: jobs call NCCL from exit handlers.
Process& process() {
  if (!instance) {
    Process *none = nullptr, *made = new Process;
    if (!instance.compare_exchange_strong(none, made)) delete made;
  }
  return *instance;
}

void forget_process() {
  instance = nullptr;
  inherited = handles;
  graphs::forget();
}

bool is_ours(Handle handle) {
  const uintptr_t first = zeros;
  return first && reinterpret_cast<uintptr_t>(handle) - first < kMostHandles * kStride;
}

Result CommRank::poll() {
  if (lost) return kSystemError;
  if (leaving) return kSuccess;
  if (making) return kInProgress;
  if (!ready && !real.get()) {
    // A non-blocking split reports through its parent until it is complete.
    const Result above = parent && !parent->gone ? parent->poll() : kSystemError;
    return accepted(above) ? kInProgress : above;
  }
  const Handle now = real.get();
  if (!now) return kSuccess;
  Result result = kSuccess;
  if (const Result failed = REAL(ncclCommGetAsyncError)(now, &result)) return failed;
  if (result || ready) return result;
  result = REAL(ncclCommCount)(now, &size);
  if (!result) result = REAL(ncclCommUserRank)(now, &rank);
  if (!result) result = REAL(ncclCommCuDevice)(now, &device);
  ready = !result;
  return result;
}

bool Process::has_room(size_t comms) {
  if (!zeros) {
    void* at = mmap(nullptr, kMostHandles * kStride + kLargestComm, PROT_READ, MAP_PRIVATE | MAP_ANON, -1, 0);
    if (at != MAP_FAILED) zeros = reinterpret_cast<uintptr_t>(at);
  }
  return zeros && handles + comms <= kMostHandles;
}

CommRank* Process::add() {
  if (state == State::lost && living.empty()) enter(State::running);  // the job starts over
  if (rescue_ends && *rescue_ends <= std::chrono::steady_clock::now() && living.empty()) {
    rescue_ends.reset();
    peer_lost = false;
  }
  auto* comm = new CommRank;
  comm->handle = reinterpret_cast<Handle>(zeros + kStride * handles++);
  all.push_back(comm);
  living.push_back(comm);
  return comm;
}

CommRank* Process::find(Handle ours) const {
  const size_t index = (reinterpret_cast<uintptr_t>(ours) - zeros) / kStride - inherited;
  return index < all.size() && !all[index]->gone ? all[index] : nullptr;
}

void Process::drop(CommRank* comm) {
  comm->gone = true;
  comm->registrations.clear();
  comm->ops.clear();
  living.erase(std::remove(living.begin(), living.end(), comm), living.end());
  changed.notify_all();
}

void Process::enter(State next) {
  state = next;
  loss_reported = false;
  targets.clear();
  if (next == State::running) {
    steps.let_go();
    keeping = 0;
    released = false;
  }
  // An id works once, and a peer that was in doubt may have tried ours.
  if (next != State::armed)
    for (CommRank* comm : living) comm->fresh.reset();
  changed.notify_all();
}

Counts Process::counts() const {
  Counts largest;
  const auto note = [&](Key key, uint64_t count) { largest[key] = std::max(largest[key], count); };
  for (const CommRank* comm : living) {
    if (!comm->ready) continue;
    note({comm->id, kCollective, kCollective}, comm->calls);
    for (const auto& [peer, count] : comm->sent) note({comm->id, comm->rank, peer}, count);
    for (const auto& [peer, count] : comm->received) note({comm->id, peer, comm->rank}, count);
  }
  return largest;
}

bool Process::behind(const Counts& wanted) const {
  for (const CommRank* comm : living) {
    for (auto it = wanted.lower_bound({comm->id, kCollective, kCollective}); it != wanted.end(); ++it) {
      const auto [id, from, to] = it->first;
      if (id != comm->id || !comm->ready) break;
      if (from == kCollective && comm->calls < it->second) return true;
      if (from == comm->rank && count_of(comm->sent, to) < it->second) return true;
      if (to == comm->rank && count_of(comm->received, from) < it->second) return true;
    }
  }
  return false;
}

// While a unit is open its thread may be using any communicator, so we leave them alone.
bool Process::busy() {
  if (units) return true;
  bool pending = false;
  for (CommRank* comm : living) pending |= comm->poll() == kInProgress;
  return pending || behind(counts()) || graphs::has_open_capture();
}

std::set<std::string> Process::all_refusals() {
  auto found = refusals;
  graphs::add_refusals(found);
  if (overdue && !*overdue) found.insert("a communicator that could not be destroyed");
  if (held_calls) found.insert("a communicator that has failed");
  for (CommRank* comm : living) {
    for (const auto& [name, count] : comm->refusals)
      if (count > 0) found.insert(name);
    if (!units && !accepted(comm->poll())) found.insert("a communicator that has failed");
  }
  return found;
}

}  // namespace cwsnap
