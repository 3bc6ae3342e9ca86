// Starts the library's own threads, and measures their timeouts.
#pragma once

#include <pthread.h>
#include <signal.h>

#include <algorithm>
#include <chrono>
#include <functional>
#include <memory>

namespace cwsnap {

// Starts a detached thread that gets none of the job's signals.
[[nodiscard]] inline bool spawn(std::function<void()> work) {
  using Work = std::function<void()>;
  const auto begin = [](void* given) -> void* {
    pthread_setname_np(pthread_self(), "cwsnap-nccl");
    (*std::unique_ptr<Work>(static_cast<Work*>(given)))();
    return nullptr;
  };
  sigset_t all, before;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  pthread_t thread;
  auto* given = new Work(std::move(work));
  const bool started = !pthread_create(&thread, nullptr, begin, given);
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
  if (started)
    pthread_detach(thread);
  else
    delete given;
  return started;
}

// A time limit that stands still while the process is stopped or in a snapshot. Ask at least once a tick:
// a longer gap counts as two ticks.
class RunningTimeout {
 public:
  static constexpr std::chrono::milliseconds kTick{50};

  explicit RunningTimeout(int64_t ms) : left_(std::chrono::milliseconds(ms)) {}

  bool over() {
    const auto now = Clock::now();
    left_ -= std::clamp<Clock::duration>(now - last_, {}, 2 * kTick);
    last_ = now;
    return left_.count() <= 0;
  }

 private:
  using Clock = std::chrono::steady_clock;
  Clock::duration left_;
  Clock::time_point last_ = Clock::now();
};

}  // namespace cwsnap
