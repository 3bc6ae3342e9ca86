// Tracks which sockets belong to NCCL. /proc does not show that, so we record them when they are created.
#pragma once

#include <cstdint>

namespace cwsnap::sockets {

// Async-signal-safe.
bool made_by_nccl(int fd, uint32_t inode);

}  // namespace cwsnap::sockets
