// The sending end of an RDMA connection. It writes each message into the buffers that the receiver has granted, and
// leads every change of path: try, fence, ask, replay.
#pragma once

#include "connection.h"
#include "trials.h"

namespace cwsnap::rdma {

class SendEnd final : public Connection, private Trials::Owner {
 public:
  SendEnd(Transport& transport, Comm& control, int traffic_class);

  // From NCCL's thread: no lock, system call or allocation.
  int send(void* data, size_t size, int tag, const Memory* memory, void** request);
  int test(Pending& request, int* done, int* size);
  bool connected() const { return connected_.load(std::memory_order_acquire); }

  void leave(const Rail& rail) override;
  void peer_has(uint64_t below) override;
  bool drain() override;
  void wake() override;

 private:
  struct Message;
  // One `isend`. A grouped receive takes several, which travel as one message.
  struct Part : Pending {
    Message* message;
    const void* data;
    const Memory* memory;
    uint32_t size;
    Grant grant;
  };
  struct Message {
    uint64_t number = ~uint64_t{0};
    uint64_t path = 0;  // on which its grants came
    uint32_t count = 0, untested = 0;
    uint64_t bytes = 0;
    bool done = true;
    std::array<Part, abi::kMostReceives> parts;
  };

  // The fast path, in send_end.cc.
  bool read_grants(Message& message, uint64_t number);
  void post(Message& message);
  void replay();
  void poll() override;
  void finish(Message& message);
  void fence() override { poll(); }

  // The slow path, in switching.cc.
  bool on_tick(int64_t now) override;
  void on_notice(const Notice& notice) override;
  bool alarmed() const override { return broken_here_or_there_ || silent_; }
  void watch(int64_t now);
  void raise_alarm(const char* why, bool silent, int64_t now);
  void note_working();
  bool waits_on(int64_t now);
  void switch_to(Trials::Candidate& winner, int64_t now);
  void switched(const Notice& answer);
  std::unique_ptr<Path> make_path(int rail) override;
  bool can_try(int rail) const override { return may_use(rail, last_resort_); }
  void tell(const Notice& notice) override;

  // Inside the gate.
  std::array<Message, kSlots> messages_;
  uint64_t filled_ = 0;   // messages that have all their parts
  uint64_t posted_ = 0;   // less than `filled_` only during a replay
  uint32_t matched_ = 0;  // the parts that message `filled_` has so far
  bool open_ = false;     // there is a path, and the receiver has said what has arrived
  bool draining_ = false;
  uint32_t split_above_ = 0;  // bytes above which the data and the immediate are separate requests

  // The loop's own.
  const int traffic_class_;
  std::atomic<bool> connected_{false};
  Trials trials_{transport, *this};
  Trials::Candidate* present_ = nullptr;
  uint64_t asked_ = 0;  // the path whose kSwitched we wait for
  bool broken_here_or_there_ = false, silent_ = false, peer_leaves_ = false, struck_ = false, warned_ = false;
  bool doubted_ = false;  // the path is new, and has not yet shown that it works
  int64_t alarm_at_ = now_ms(), switched_at_ = 0, ticked_at_ = now_ms();
  int fruitless_ = 0;  // paths in a row on which nothing was completed
  int relapses_ = 0;   // of home, soon after a failback
  bool failed_back_ = false, replaying_ = false;
  bool last_resort_ = false;  // nothing else works, so disabled rails are tried too
};

}  // namespace cwsnap::rdma
