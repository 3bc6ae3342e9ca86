// The RDMA transport's state in one process: rails, registered memory, and the timer of the slow path.
#pragma once

#include <set>

#include "../settings.h"
#include "places.h"
#include "registry.h"

namespace cwsnap::rdma {

class Connection;

// What the process's connections have last seen of one of our rails with one of a peer's. Only a hint: their peers
// differ.
struct Verdict {
  int64_t failed_at = 0, worked_at = 0;  // as a trial
  int64_t struck_at = 0;                 // as a path
};

// All but the constructor, `shown` and `registry` belong to the loop's thread.
class Transport : public Watcher {
 public:
  // Throws std::runtime_error with a message for the user.
  Transport(Loop& loop, const Settings& settings);

  // A rail is open only while it has users, so that a process without communicators can be dumped.
  void add(Connection* connection, RailSet rails);
  void remove(Connection* connection, RailSet rails);
  // Close all devices and dma-bufs.
  void rest();
  // Throws std::runtime_error, and then still rests.
  void resume();
  // Close the devices that have failed. That also ends the queue pairs that could not be destroyed.
  void close_failed();
  // Throws std::runtime_error if there is no such rail.
  void set_disabled(const std::string& name, bool disabled);
  // Run the slow path now, and not only at the next tick. From any thread.
  void hurry();
  // Whether a connection that has lost its path should try all others at once. One does, for all.
  bool may_try_all(int64_t now);
  bool needs_flusher(const Rail& rail) const { return options.flush && (rail.port.peer_memory || rail.port.dmabuf); }
  std::string describe() const;  // the members of a JSON list
  void ready(uint32_t events) override;

  const Settings& settings;
  const Options options, receiver_options = options.for_receivers();
  Rails rails;
  std::vector<Port> ports;      // as at the start, or at a `resume` without connections
  std::vector<int> shown;       // the rail of each of NCCL's devices
  Registry registry{rails, options};
  Verdict verdicts[kMostRails][kMostRails];
  std::array<unsigned, kMostRails> homed{};  // how many senders each rail has been the home of

 private:
  void adopt(const Places& places);
  void register_again();
  void tick();
  void open_rails(int64_t now);
  void set_timer(int64_t us);

  Loop& loop_;
  std::vector<std::vector<Port>> former_ports_;  // NCCL may keep pointers into them
  std::set<Connection*> connections_;
  int timer_ = -1;
  int64_t ticked_at_ = 0, tried_all_at_ = 0;
  bool resting_ = false;
};

}  // namespace cwsnap::rdma
