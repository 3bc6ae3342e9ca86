#include "loop.h"

#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#include <array>
#include <atomic>
#include <stdexcept>

namespace cwsnap {
namespace {

constexpr int kBusyTick = 20, kIdleTick = 250;
constexpr int64_t kStall = 300;

// Our descriptors, closed in forked children: a worker that outlives its rank would keep the rank's
// connections open, and its peers would mistake the dead rank for a paused one.
constexpr int kMostDescriptors = 1 << 16;
std::array<std::atomic<uint64_t>, kMostDescriptors / 64> ours;

void mark(int fd, bool open) {
  if (fd < 0 || fd >= kMostDescriptors) return;
  const uint64_t bit = uint64_t{1} << (fd % 64);
  if (open)
    ours[fd / 64] |= bit;
  else
    ours[fd / 64] &= ~bit;
}

void close_in_child() {
  for (int word = 0; word < kMostDescriptors / 64; ++word)
    for (uint64_t bits = ours[word].exchange(0); bits; bits &= bits - 1)
      ::close(word * 64 + __builtin_ctzll(bits));
}

}  // namespace

int64_t now_us() {
  timespec now{};
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1'000'000 + now.tv_nsec / 1000;
}

void Loop::start(std::function<bool(int64_t)> tick) {
  static const int registered = pthread_atfork(nullptr, nullptr, close_in_child);
  epoll_ = epoll_create1(EPOLL_CLOEXEC);
  wake_fd_ = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  if (registered || epoll_ < 0 || wake_fd_ < 0) throw std::runtime_error("no descriptors are left");
  mark(epoll_, true);
  watch(wake_fd_, EPOLLIN, nullptr);
  tick_ = std::move(tick);
  ending_ = false;
  // Signals are for the job's threads: here one would interrupt nothing that waits for it.
  sigset_t all, before;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  thread_ = std::thread([this] { run(); });
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
  pthread_setname_np(thread_.native_handle(), "cwsnap-net");
}

void Loop::stop() {
  post([this] { ending_ = true; });
  thread_.join();
  close(wake_fd_);
  mark(epoll_, false);
  ::close(epoll_);
}

void Loop::post(std::function<void()> work) {
  bool first;
  {
    const std::lock_guard lock(mutex_);
    first = posted_.empty();
    posted_.push_back(std::move(work));
  }
  if (first) {
    const uint64_t one = 1;
    // Fails only if the counter is full, and then a wakeup is already pending.
    [[maybe_unused]] const ssize_t written = write(wake_fd_, &one, sizeof one);
  }
}

void Loop::call(std::function<void()> work) {
  std::mutex mutex;
  std::condition_variable changed;
  bool done = false;
  post([&] {
    work();
    const std::lock_guard lock(mutex);
    done = true;
    changed.notify_one();
  });
  std::unique_lock lock(mutex);
  changed.wait(lock, [&] { return done; });
}

void Loop::watch(int fd, uint32_t events, Watcher* watcher) {
  mark(fd, true);
  epoll_event event{events, {watcher}};
  epoll_ctl(epoll_, EPOLL_CTL_ADD, fd, &event);
}

void Loop::change(int fd, uint32_t events, Watcher* watcher) {
  epoll_event event{events, {watcher}};
  epoll_ctl(epoll_, EPOLL_CTL_MOD, fd, &event);
}

void Loop::unwatch(int fd) {
  epoll_ctl(epoll_, EPOLL_CTL_DEL, fd, nullptr);
  mark(fd, false);
  paused_listeners_.erase(fd);
}

void Loop::close(int fd) {
  unwatch(fd);  // a forked child that has not yet closed its copy would keep it watched
  ::close(fd);
}

void Loop::close_in_children(int fd, bool closes) { mark(fd, closes); }

int Loop::accept(int fd, int flags, Watcher* watcher) {
  const int found = accept4(fd, nullptr, nullptr, SOCK_CLOEXEC | flags);
  if (found < 0 && errno != EAGAIN && errno != EINTR && errno != ECONNABORTED) {
    // It stays ready: we would be called again at once, forever.
    change(fd, 0, watcher);
    paused_listeners_[fd] = watcher;
  }
  return found;
}

void Loop::work() {
  uint64_t rings;
  [[maybe_unused]] const ssize_t got = read(wake_fd_, &rings, sizeof rings);
  std::vector<std::function<void()>> posted;
  {
    const std::lock_guard lock(mutex_);
    posted.swap(posted_);
  }
  for (auto& one : posted) one();
}

void Loop::run() {
  std::array<epoll_event, 64> events;
  bool busy = true;
  int64_t last = now_ms(), ticked = 0;
  while (!ending_) {
    const int count = epoll_wait(epoll_, events.data(), events.size(), busy ? kBusyTick : kIdleTick);
    bool rung = false;
    for (int i = 0; i < count; ++i) {
      if (auto* watcher = static_cast<Watcher*>(events[i].data.ptr))
        watcher->ready(events[i].events);
      else
        rung = true;
    }
    if (rung) work();
    retired_.clear();
    const int64_t now = now_ms();
    if (now - ticked >= kBusyTick) {
      for (const auto& [fd, watcher] : paused_listeners_) change(fd, EPOLLIN, watcher);
      paused_listeners_.clear();
      busy = tick_(now - last > kStall + kIdleTick ? now - last : 0);
      ticked = now;
    } else if (rung) {
      busy = true;
    }
    last = now;
  }
}

}  // namespace cwsnap
