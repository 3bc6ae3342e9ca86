// State that a forked child begins anew, since it can't use its parent's GPU memory and has none of our threads.
#pragma once

#include <pthread.h>

#include <atomic>

namespace cwsnap::keep {

// Never destroyed: jobs call the driver from exit handlers.
template <typename State>
State& per_process() {
  static std::atomic<State*> state;
  [[maybe_unused]] static const int failed = pthread_atfork(nullptr, nullptr, [] { state = nullptr; });
  if (!state) {
    State* none = nullptr;
    auto* made = new State;
    if (!state.compare_exchange_strong(none, made)) delete made;
  }
  return *state;
}

}  // namespace cwsnap::keep
