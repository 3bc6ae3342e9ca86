// Lets the loop's thread take a connection over from NCCL's thread, which never waits for it.
#pragma once

#include <atomic>
#include <thread>

namespace cwsnap::rdma {

class Gate {
 public:
  // For NCCL's thread, of which there is one at a time. False while the loop has the connection: try again later.
  class Entry {
   public:
    explicit Entry(Gate& gate) : gate_(gate) { gate.inside_.exchange(true); }
    ~Entry() { gate_.inside_.store(false, std::memory_order_release); }
    explicit operator bool() const { return !gate_.wanted_.load(); }

   private:
    Gate& gate_;
  };

  // For the loop's thread, with std::lock_guard. May be nested.
  void lock() {
    if (depth_++) return;
    wanted_.store(true);
    while (inside_.load()) std::this_thread::yield();
  }
  void unlock() {
    if (!--depth_) wanted_.store(false, std::memory_order_release);
  }

 private:
  std::atomic<bool> inside_{false}, wanted_{false};
  int depth_ = 0;
};

// A number that is changed only inside the gate, and that the loop may read at any time.
class Counter {
 public:
  operator uint64_t() const { return value_.load(std::memory_order_relaxed); }
  void operator=(uint64_t value) { value_.store(value, std::memory_order_relaxed); }
  void operator+=(uint64_t more) { *this = *this + more; }
  void operator-=(uint64_t less) { *this = *this - less; }

 private:
  std::atomic<uint64_t> value_{0};
};

}  // namespace cwsnap::rdma
