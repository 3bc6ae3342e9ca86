// Leads a kept communicator's later connections to its ranks' new nodes.
//
// A communicator stores its ranks' listening addresses, and dials them for a split, a first send and its own end.
// After a restore such an address is out of date, while the same address in a newer communicator may be right: nodes
// can swap. So each address that NCCL reads from its own listener gets a *generation*, in bytes that the kernel
// ignores and that NCCL copies along. A connect then goes through the moves that came after its generation.
//
// A generation is the number of the take during which the process last moved, or 0.
#pragma once

#include <sys/socket.h>

#include "../addresses.h"

namespace cwsnap::keep::moves {

// Records a move of the job, and tells our net plugin. A repetition changes nothing. Returns why it failed, or
// nothing.
std::string record(uint32_t generation, const addresses::AddressMap&);

// Whether any move is recorded. Until then no address is out of date.
bool any();
// Gives an address that NCCL is about to dial its present value.
void bring_up_to_date(sockaddr*);

}  // namespace cwsnap::keep::moves
