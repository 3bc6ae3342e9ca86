// Tells an importer whose memory a descriptor stands for. The driver's exported descriptors have no identity.
//
// The ticket is a read lock on the descriptor's open file description (F_OFD_SETLK), whose range spells the two
// numbers. It travels with the descriptor, and ends with it. NCCL and the driver still get the real descriptor, so
// a peer without our library, or a ticket that can't be made, changes nothing for the job.
#pragma once

#include <cstdint>
#include <optional>

namespace cwsnap::keep::tickets {

constexpr uint64_t kLargestNumber = (uint64_t{1} << 60) - 1;

struct Ticket {
  uint64_t exporter;    // names the process's socket; random, since pids change with a restore
  uint64_t allocation;  // not 0, and never used twice by one exporter
};

void attach(int fd, Ticket);
std::optional<Ticket> of(int fd);

}  // namespace cwsnap::keep::tickets
