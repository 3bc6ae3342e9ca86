// Which ports are NCCL's devices. NCCL counts those once, and keeps the count through `finalize`, a take and a
// restore on another host. It asks anew for everything else.
#pragma once

#include "ports.h"

namespace cwsnap::rdma {

struct Places {
  std::vector<Port> ports;  // as from `find_ports`, and those whose device has disappeared
  std::vector<int> shown;   // the port of each of NCCL's devices
};

// At first NCCL gets the active ports; from then on as many, and the same ones as far as possible. Throws
// std::runtime_error with a message for the user.
Places find_places(const Options& options);

}  // namespace cwsnap::rdma
