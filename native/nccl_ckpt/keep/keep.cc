#include "keep.h"

#include <cstdio>

#include "../threads.h"
#include "imports.h"
#include "net_plugin.h"

namespace cwsnap::keep {
namespace {

// How long `resume` waits for the GPUs' work. That work ends by itself, unless a peer has died.
constexpr int64_t kLongestSyncMs = 2000;

std::vector<CommRank*> armed_ranks(const Process& self) {
  std::vector<CommRank*> ranks;
  for (const Armed& armed : self.plan) ranks.insert(ranks.end(), armed.ranks.begin(), armed.ranks.end());
  return ranks;
}

// Returns why a context failed, or nothing.
std::string wait_for_gpus(const std::vector<CommRank*>& ranks) {
  std::set<Context> contexts;
  for (const CommRank* comm : ranks) contexts.insert(comm->context);
  for (const Context context : contexts)
    if (const int failed = cuda::synchronize(context))
      return "cuCtxSynchronize failed with error " + std::to_string(failed);
  return "";
}

// Puts a communicator behind the job's handle again, and makes the local calls that were only recorded meanwhile.
// Needs the mutex.
Result put_back(CommRank& comm, Handle real) {
  cuda::use(comm.context);
  for (const auto& call : std::exchange(comm.postponed, {})) call(real);
  for (auto& [number, op] : comm.ops) {
    if (op.real) continue;
    void* scalar = op.on_device ? op.on_device : &op.value;
    if (const Result failed = REAL(ncclRedOpCreatePreMulSum)(&op.real, scalar, op.type, op.residence, real))
      return failed;
  }
  for (auto& [number, one] : comm.registrations)  // they only make it faster
    if (!one.real && REAL(ncclCommRegister)(real, one.buffer, one.size, &one.real)) one.real = nullptr;
  comm.real.swap(real);
  return kSuccess;
}

void come_up(Process& self, Lock& lock, bool lease_expired) {
  self.enter(State::going_up);
  const std::vector<CommRank*> ranks = armed_ranks(self);
  const int64_t limit_ms = self.up_ms;
  lock.unlock();
  if (lease_expired) wait_for_gpus(ranks);  // blocks while the driver's lock is held
  // Imports come first, since the plugin may register imported memory.
  std::string why = imports::map_again(limit_ms);
  if (why.empty()) why = net_plugin::command("resume");

  lock.lock();
  std::vector<Handle> aborted;
  for (CommRank* comm : ranks) {
    if (!why.empty() || !comm->kept) continue;
    const Handle real = std::exchange(comm->kept, nullptr);
    if (comm->gone)
      aborted.push_back(real);
    else if (const Result failed = put_back(*comm, real))
      why = "ncclRedOpCreatePreMulSum failed with error " + std::to_string(failed);
  }
  if (!why.empty()) {
    // A kernel must never run with a peer's buffer missing, so no communicator is given back.
    for (CommRank* comm : ranks) comm->real.swap(nullptr);
    self.why = why;
    dprintf(STDERR_FILENO, "cw-snapshot: NCCL's communicators are lost: %s\n", why.c_str());
    return self.enter(State::lost);
  }
  self.enter(State::running);
  ++self.units;
  lock.unlock();
  for (const Handle real : aborted) REAL(ncclCommAbort)(real);
  lock.lock();
  --self.units;
}

// Ends a step of the way down. A `resume` that came meanwhile is carried out now.
void end_step(Process& self, Lock& lock, const std::string& why) {
  if (!why.empty()) self.why = why;
  if (self.wants_up) return come_up(self, lock, false);
  self.enter(State::down);
}

void synchronize_and_set_aside(Process& self) {
  Lock lock(self.mutex);
  const std::vector<CommRank*> ranks = armed_ranks(self);
  // In a further thread, which stays behind if a kernel waits for a dead peer.
  const auto outcome = std::make_shared<std::optional<std::string>>();
  const bool started = spawn([&self, ranks, outcome] {
    const std::string why = wait_for_gpus(ranks);
    const Lock inner(self.mutex);
    *outcome = why;
    self.changed.notify_all();
  });
  if (!started) *outcome = "no thread could be started";
  for (RunningTimeout patience(kLongestSyncMs); !*outcome && !(self.wants_up && patience.over());)
    self.changed.wait_for(lock, RunningTimeout::kTick);
  if (self.wants_up) return self.enter(State::running);
  // From here on local calls are only recorded, and an abort is put off: both would use what `release` gives up.
  for (CommRank* comm : ranks)
    if (!comm->gone) comm->kept = comm->real.swap(nullptr);
  self.changed.wait(lock, [&] { return !self.visitors; });
  end_step(self, lock, **outcome);
}

void release_connections_and_imports(Process& self, bool with_imports) {
  std::string why = net_plugin::command("quiesce");
  if (why.empty() && with_imports) why = imports::release();
  Lock lock(self.mutex);
  self.released = why.empty();
  end_step(self, lock, why);
}

bool begin_step(Process& self, std::function<void()> step) {
  if (!spawn(std::move(step))) return false;
  self.wants_up = false;
  self.enter(State::going_down);
  return true;
}

}  // namespace

bool go_down(Process& self) {
  return begin_step(self, [&self] { synchronize_and_set_aside(self); });
}

bool release(Process& self, bool imports) {
  return begin_step(self, [&self, imports] { release_connections_and_imports(self, imports); });
}

bool resume(Process& self, bool lease_expired) {
  if (self.state == State::armed) {
    self.enter(State::running);
    return true;
  }
  const bool started = spawn([&self, lease_expired] {
    Lock lock(self.mutex);
    come_up(self, lock, lease_expired);
  });
  if (started) self.enter(State::going_up);
  return started;
}

}  // namespace cwsnap::keep
