// What the two ends of an RDMA connection have in common.
//
// Invariant: a connection has at most one path. A buffer is given back only when no path can touch it any more.
#pragma once

#include <mutex>

#include "../comm.h"
#include "gate.h"
#include "path.h"
#include "transport.h"

namespace cwsnap::rdma {

// What `isend`, `irecv` and `iflush` return.
struct Pending {
  enum Kind : uint8_t { kSend, kReceive, kFlush };
  Connection* owner;
  Kind kind;
};

class Connection : public Offload {
 public:
  Connection(Transport& transport, Comm& control);
  ~Connection() override;

  // From NCCL's threads.
  int error() const { return error_.load(std::memory_order_acquire); }
  int register_memory(void* data, size_t size, Memory::Kind kind, int dmabuf, uint64_t offset, void** handle);

  // The rest run in the loop's thread. True if the next tick should come at once.
  bool tick(int64_t now, int64_t missed);
  // The rail is about to be closed: destroy all that is on it.
  virtual void leave(const Rail& rail);
  RailSet usable_rails() const { return rails_ & ~refused_; }

  void control_arrived(const uint8_t* bytes, size_t size) override;
  void control_failed(int result) override;
  void wake() override;
  int64_t progressed_at() const override { return progressed_at_; }
  std::string home_name() const override { return transport.rails[home_]->port.name; }
  std::string describe_lanes() const override;
  void describe_waits(int64_t since, std::string& lanes) const override;

  Transport& transport;
  Comm& control;

 protected:
  struct RailUse {
    int rail;
    int peer_rail = rail;  // a sender's: where its last path on this rail led
    uint64_t bytes = 0, failures = 0, switches = 0;
    bool failed = false;   // the last event was a failure
    std::string last_event = "not yet used";
    int64_t last_event_at = 0;
    WaitStats waits{};  // only a sender has any
  };

  virtual bool on_tick(int64_t now) = 0;
  virtual void on_notice(const Notice& notice) = 0;
  // Whether this end is looking for another path because the present one has failed.
  virtual bool alarmed() const { return false; }
  // Inside the gate: take the path's completions.
  virtual void poll() = 0;
  // Inside the gate: end the path for good, after taking what it has completed.
  virtual void fence() = 0;

  void say(const Notice& notice) { control.send_control(&notice, sizeof notice); }
  // From either thread: a request or a completion of the path has failed.
  void note_broken();
  // Inside the gate. `next` may be null.
  void replace_path(std::unique_ptr<Path> next);
  void note_event(const Rail& rail, const std::string& what, bool failure);
  void give_up(const std::string& why, int result);
  // `last_resort`: even if it is disabled.
  bool may_use(int rail, bool last_resort = false) const;
  RailUse& use_of(const Rail& rail);
  // Why the path can't work, whatever the network does; null if it may.
  const char* fault() const;
  // For how many ms work has been waiting without any completion. Polls if that is suspiciously long.
  int64_t silence(int64_t now);

  Gate gate_;
  std::unique_ptr<Path> path_;  // only the loop changes it, inside the gate
  Counter outstanding_, completions_, bytes_;
  const std::unique_ptr<Mailbox> mailbox_ = std::make_unique<Mailbox>();
  Memory* mailbox_memory_ = nullptr;

  const int home_;
  std::vector<RailUse> uses_;  // home first, then the backups by distance
  RailSet rails_ = 0;
  int64_t progressed_at_ = 0;

 private:
  void account(int64_t now);
  void sample_waits(int64_t now, bool missed);

  std::atomic<int> error_{abi::kSuccess};
  std::atomic<bool> broken_{false};
  std::atomic<RailSet> refused_{0};  // can't register some of the connection's memory
  int coming_error_ = abi::kSuccess;
  int64_t fail_at_ = 0, waiting_since_ = 0, sampled_at_ = 0;
  uint64_t seen_completions_ = 0, seen_bytes_ = 0;
  WaitStats::Sample sample_{};  // of this second
  RailUse* last_used_ = nullptr;
};

}  // namespace cwsnap::rdma
