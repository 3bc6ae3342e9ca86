// The receiving end of an RDMA connection. It grants buffers, learns from immediates what has arrived, and follows the
// sender from path to path.
#pragma once

#include <map>

#include "connection.h"
#include "flusher.h"

namespace cwsnap::rdma {

class ReceiveEnd final : public Connection {
 public:
  ReceiveEnd(Transport& transport, Comm& control);

  // From NCCL's thread: no lock, system call or allocation.
  template <typename Size>
  int receive(int count, void** data, const Size* sizes, const int* tags, void** memories, void** request);
  int flush(int count, void** data, const int* sizes, void** memories, void** request);
  int test(Pending& request, int* done, int* sizes);
  int test_flush(Pending& request, int* done);

  void leave(const Rail& rail) override;
  uint64_t complete_below() override;

 private:
  struct Buffer {
    void* data;
    const Memory* memory;
    uint32_t size;
    int tag;
  };
  struct Receive : Pending {
    enum State : uint8_t { kFree, kOpen, kArrived } state = kFree;
    uint32_t count = 0;
    uint64_t number = 0;
    std::array<int, abi::kMostReceives> sizes{};
    std::array<Buffer, abi::kMostReceives> buffers{};
  };
  struct Flush : Pending {
    bool busy = false;
    const void* data = nullptr;
    const Memory* memory = nullptr;
    Flusher::Ticket ticket{};
  };

  // The fast path, in receive_end.cc.
  void grant(const Receive& receive);
  void take(const verbs::Completion& completion);
  void poll() override;
  void begin(Flush& flush);

  // The slow path, in following.cc.
  void fence() override;
  bool on_tick(int64_t now) override;
  void on_notice(const Notice& notice) override;
  void open_trial(const Notice& notice);
  void answer_trials();
  void switch_to(uint64_t id);
  void report(Notice::Kind kind);

  // Inside the gate.
  std::array<Receive, kSlots> receives_;
  uint64_t granted_ = 0;
  Flusher flusher_;
  RailSet unflushed_ = 0;  // earlier rails that may have written since the last flush
  uint64_t left_at_ticket_ = 0;  // the flushes that had begun when the last of them was left
  Counter flushes_begun_, flushes_ended_;

  // NCCL's own.
  std::array<Flush, kSlots> flushes_;
  size_t next_flush_ = 0;

  // The loop's own.
  std::map<std::pair<int, int>, std::unique_ptr<Path>> trials_;  // by the sender's rail and ours
  std::vector<uint64_t> unanswered_;                             // the ids of trials that are being connected
  uint64_t path_id_ = 0;  // as the sender knows it, even if our end is gone
  bool told_broken_ = false, told_leave_ = false, told_silent_ = false;
  int64_t told_silent_at_ = 0, flusher_made_at_ = 0;
};

}  // namespace cwsnap::rdma
