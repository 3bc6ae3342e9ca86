// The event loop, in one thread that does all I/O. It owns everything but requests; other threads post work to
// it.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <thread>
#include <vector>

namespace cwsnap {

class Watcher {
 public:
  virtual ~Watcher() = default;
  virtual void ready(uint32_t events) = 0;
};

// CLOCK_MONOTONIC.
int64_t now_us();
inline int64_t now_ms() { return now_us() / 1000; }

class Loop {
 public:
  // `tick` is called after every round, at least every 20 ms while it returns true, else every 250 ms.
  // `missed`: milliseconds for which this thread did not run, so that silence proves nothing; 0 if
  // negligible.
  void start(std::function<bool(int64_t missed)> tick);
  void stop();

  // From any thread: do this in the loop's thread, in order.
  void post(std::function<void()> work);
  // … and wait until it is done.
  void call(std::function<void()> work);

  // From the loop's thread.
  void watch(int fd, uint32_t events, Watcher* watcher);
  void change(int fd, uint32_t events, Watcher* watcher);
  void unwatch(int fd);
  void close(int fd);
  // From any thread: whether a forked child closes its copy of a descriptor. Watched ones are closed anyway.
  static void close_in_children(int fd, bool closes);
  // The next connection at a listening socket; -1: none now. Without a free descriptor the socket is ignored
  // until the next tick.
  int accept(int fd, int flags, Watcher* watcher);
  // Delete it when no event of this round can name it any more.
  void retire(std::unique_ptr<Watcher> watcher) { retired_.push_back(std::move(watcher)); }

 private:
  void run();
  void work();

  int epoll_ = -1;
  int wake_fd_ = -1;
  std::function<bool(int64_t)> tick_;
  std::thread thread_;
  std::mutex mutex_;
  std::vector<std::function<void()>> posted_;
  bool ending_ = false;
  std::vector<std::unique_ptr<Watcher>> retired_;
  std::map<int, Watcher*> paused_listeners_;
};

}  // namespace cwsnap
