// Chooses the network of each new communicator, alike on all its ranks, where the user has chosen none.
// See docs/internals/verbs.md.
#pragma once

#include <string>

#include "../abi.h"

namespace cwsnap::network {

// Returns the name for the communicator's configuration, or null to leave the choice to NCCL. Call it before each
// init: it may wait for all other ranks.
const char* choose(const UniqueId* ids, int id_count, int size, int rank, const void* config, bool in_group);

// The same for a communicator whose ranks can't vote: ncclCommInitAll, ncclCommGrow.
const char* choose_alone();

// Why a communicator between nodes got no RDMA, if this process has warned of that; else empty.
std::string why_no_rdma();

}  // namespace cwsnap::network
