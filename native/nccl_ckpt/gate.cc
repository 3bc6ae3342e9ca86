#include "gate.h"

namespace cwsnap {
namespace {

thread_local struct {
  int groups;
  bool in_unit;
} thread;

// Apart from `may_begin`, which every call of the job runs, and which must stay small enough to be inlined.
__attribute__((noinline)) bool may_begin_in_take(const Process& self, Call::Kind kind) {
  if (self.state != State::frozen) return self.loss_reported;
  // The second comparison is between our own ranks, of which the coordinator sees only the foremost.
  if (kind == Call::uncounted || self.behind(self.targets) || self.behind(self.counts())) return true;
  return graphs::this_thread_captures();  // held here, it could never end its capture
}

bool may_begin(const Process& self, Call::Kind kind) {
  return self.state == State::running || may_begin_in_take(self, kind);
}

bool rejected(Result result) { return result == kInvalidArgument || result == kInvalidUsage; }

void close_unit(Process& self, bool launched) {
  auto others_end = self.effects.begin();  // other threads' effects stay
  for (const Effect& effect : self.effects) {
    if (effect.thread != &thread) {
      *others_end++ = effect;
      continue;
    }
    CommRank* comm = effect.comm;
    if (effect.kind == Effect::counted && !launched) --*effect.counter;
    if (effect.kind == Effect::destroyed) self.drop(comm);
    if (effect.kind == Effect::made) {
      comm->making = false;
      if (!comm->gone) comm->poll();
    }
  }
  self.effects.erase(others_end, self.effects.end());
  thread.in_unit = false;
  --self.units;
  if (self.state == State::frozen) self.changed.notify_all();
}

void end_group(bool launched) {
  if (inside_nccl || !thread.groups || --thread.groups || !thread.in_unit) return;
  const Lock lock(process().mutex);
  close_unit(process(), launched);
}

}  // namespace

bool may_pass(const Process& self, Call::Kind kind) { return thread.in_unit || may_begin(self, kind); }

void Access::look_up(Handle ours) {
  // NCCL hands out a non-blocking split only when it is complete. We did so at once, so we wait here.
  while ((comm = self.find(ours)) && !comm->ready && !comm->making && comm->poll() == kInProgress &&
         !comm->real.get())
    run([] { return usleep(1000); });
  real = comm ? comm->real.get() : nullptr;
  if (!comm || comm->leaving || (!real && !comm->ready))
    result = kInvalidArgument;
  else if (comm->lost)
    result = kSystemError;
}

Call::Call(Handle ours, Kind kind) {
  if (!thread.in_unit) {
    while (!may_begin(self, kind) && (!ours || self.find(ours))) self.changed.wait(lock_);
    thread.in_unit = true;
    ++self.units;
    if (!may_begin(self, uncounted)) close_unit(self, false);  // woken by an abort: the gate stays shut
  }
  if (ours) look_up(ours);
}

Call::~Call() {
  if (thread.in_unit && !thread.groups) close_unit(self, !rejected(result));
}

void Call::count(uint64_t& of_rank) {
  uint64_t& counter = capture ? graphs::captured_counter(*capture, *comm, of_rank) : of_rank;
  ++counter;
  self.effects.push_back({&thread, comm, Effect::counted, &counter});
  if (self.state == State::frozen) self.changed.notify_all();
}

void Call::makes(CommRank* made) { self.effects.push_back({&thread, made, Effect::made, nullptr}); }
void Call::destroys() { self.effects.push_back({&thread, comm, Effect::destroyed, nullptr}); }

LocalCall::LocalCall(Handle ours, Kind kind) {
  const auto must_wait = [&] { return kind == when_up ? !real : kind == unless_kept && comm->kept; };
  for (look_up(ours); !result && must_wait(); look_up(ours)) self.changed.wait(lock_);
  ++self.visitors;
}

LocalCall::~LocalCall() {
  if (!--self.visitors) self.changed.notify_all();
}

const void* this_thread() { return &thread; }
void forget_thread() { thread = {}; }
bool in_group() { return thread.groups; }

// A group waits at its first call, not here: torch wraps its aborts in one.
CW_EXPORT Result ncclGroupStart() {
  const Result result = REAL(ncclGroupStart)();
  if (!inside_nccl && !result) ++thread.groups;
  return result;
}

CW_EXPORT Result ncclGroupEnd() {
  const Result result = REAL(ncclGroupEnd)();
  end_group(!rejected(result));
  return result;
}

CW_EXPORT Result ncclGroupSimulateEnd(void* estimate) {
  const Result result = REAL(ncclGroupSimulateEnd)(estimate);
  end_group(false);
  return result;
}

}  // namespace cwsnap
