// Makes received data visible to the GPU. A NIC's writes to GPU memory may still be on the PCI bus when it reports
// them; a read through the same NIC returns only after them.
#pragma once

#include "path.h"

namespace cwsnap::rdma {

// Used inside its connection's gate.
class Flusher {
 public:
  // The reads of one flush.
  struct Ticket {
    uint64_t number = 0;  // 0: not begun
    RailSet rails = 0;
  };

  // The fast path. Read a byte of `data` through each of these rails.
  Ticket begin(RailSet rails, const void* data, const Memory& memory);
  bool is_done(const Ticket& ticket);

  // From the loop's thread. Give a rail its queue pair, which is connected to itself.
  void prepare_rail(Rail& rail, const Options& options, const Memory& mailbox);
  // A dead NIC answers no read. What it has written is given `patience` ms to land, and the flush counts as done.
  void expire(int64_t now, int64_t patience);
  void leave(const Rail& rail) { lanes_[rail.number].path.reset(); }
  bool has(const Rail& rail) const { return lanes_[rail.number].path != nullptr; }

 private:
  struct Lane {
    std::unique_ptr<Path> path;
    uint64_t begun = 0, done = 0;  // tickets
    uint64_t watched = 0;          // the newest ticket at `since`
    int64_t since = 0;
    bool failed = false;
  };

  void poll(Lane& lane);

  std::array<Lane, kMostRails> lanes_;
  uint64_t tickets_ = 0;
};

}  // namespace cwsnap::rdma
