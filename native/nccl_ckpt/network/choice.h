// Chooses the network of each new communicator, alike on all its ranks, where the user has chosen none.
// See docs/internals/verbs.md. In a fleet's job, the same vote decides on our offer (offer.h).
#pragma once

#include <string>

#include "../abi.h"

namespace cwsnap::network {

// Returns the name for the communicator's configuration, or null to leave the choice to NCCL. Call it before each
// init: it may wait for all other ranks.
const char* choose(const UniqueId* ids, int id_count, int size, int rank, const void* config, bool in_group);

// The same for ncclCommGrow, whose ranks can't vote.
const char* choose_alone();

// Call it before ncclCommInitAll, whose ranks are all in this process, and which takes no configuration.
void choose_within_process(int ranks);

// Why a communicator between nodes got no RDMA, if this process has warned of that; else empty.
std::string why_no_rdma();

}  // namespace cwsnap::network
