// Holds a training's thread at the end of a step, so that a take can cut there (docs/internals/nccl.md).
// The hook in the job's Python calls both functions. They wait without Python's lock, under the take's lease.
#include "control.h"
#include "gate.h"

namespace cwsnap {
namespace {

using Clock = std::chrono::steady_clock;

// Returns whether the thread is to trim torch's allocator, and not to go on.
bool stand(Process& self, Lock& lock) {
  StepEnds& steps = self.steps;
  const auto stands = [&] { return steps.standing == this_thread(); };
  self.changed.wait(lock, [&] { return !stands() || steps.trim == StepEnds::asked; });
  steps.begun = Clock::now();
  return stands();
}

}  // namespace

// Returns 1 if the caller must trim the allocator and then call cwsnapTrimmed; 0 if it goes on.
CW_EXPORT int cwsnapStepEnded() {
  start_control();  // a job on one GPU may never make a communicator
  Process& self = process();
  Lock lock(self.mutex);
  StepEnds& steps = self.steps;
  const auto now = Clock::now();
  if (steps.number)
    steps.recent_ms[steps.number % steps.recent_ms.size()] =
        std::max<int64_t>(1, std::chrono::ceil<std::chrono::milliseconds>(now - steps.begun).count());
  steps.begun = now;
  if (steps.standing) return 0;  // another thread of the process trains too
  ++steps.number;
  if (!steps.sought || self.state != State::running || in_group()) return 0;
  steps.standing = this_thread();
  steps.trim = StepEnds::not_asked;
  return stand(self, lock);
}

// Records the allocator's bytes, or why it was not trimmed. Returns when the take lets the job go on.
CW_EXPORT void cwsnapTrimmed(uint64_t before, uint64_t after, uint64_t live, const char* failure) {
  Process& self = process();
  Lock lock(self.mutex);
  StepEnds& steps = self.steps;
  if (steps.standing != this_thread()) return;  // the take has ended meanwhile
  steps.trim = StepEnds::done;
  steps.trimmed = {before, after, live, failure};
  stand(self, lock);
}

}  // namespace cwsnap
