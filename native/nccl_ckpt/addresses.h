// Translates the addresses in NCCL's bind and connect calls.
//
// NCCL always binds to the address that it saw first (its bootstrap.cc, net_socket.cc), and the unique ids of
// a take contain their roots' addresses at that time. We translate both once the tree runs on another node,
// and the first also while its NIC is dead.
//
// A connect is translated only if it goes to the root in the id being used, because nodes may have swapped
// addresses. Kept communicators need more (keep/moves.h). Calls from other code pass unchanged. A change between IPv4 and IPv6 is refused. A link-local
// IPv6 address keeps its old interface index.
#pragma once

#include <sys/socket.h>

#include <string>

#include "process.h"

namespace cwsnap::addresses {

using Address = std::string;  // 4 or 16 bytes

struct AddressMap {
  std::map<Address, Address> own;
  std::map<std::pair<Address, uint16_t>, Address> peers;  // port 0: any other
};

// Gives a peer's address its value after a move.
void follow(const AddressMap&, sockaddr*);

// These two are never called at the same time: each belongs to another state of a take.
void arm(const std::vector<Armed>&);
void move(const AddressMap&);
// Where NCCL listens unless `use` says otherwise, as text. Empty before its first communicator.
std::string usual();
// Lets NCCL listen at another address of that family; with none, at the usual one again.
[[nodiscard]] bool use(const Address&);
// Only the root of the communicator being made is translated: its old address may be another node's now.
void seek_root(const UniqueId* or_null);
// For a communicator's further roots, whose ids NCCL does not hash. To translate their connects instead would multiply
// the chance that a new listener has the old address and port of some root.
UniqueId with_present_root(UniqueId);

// Set while this thread makes a unique id, whose listener will be in the snapshot.
inline thread_local bool making_root;

}  // namespace cwsnap::addresses
