// Addresses on InfiniBand and RoCE.
#pragma once

#include <optional>

#include "ports.h"
#include "verbs.h"

namespace cwsnap::rdma {

// What a peer needs to know of a port. It travels in the slow path's messages.
struct PortAddress {
  verbs::Gid gid;
  uint16_t lid;
  uint8_t gid_index, mtu, ethernet, needs_grh, unused[2];
};

// Nothing if the entry is empty.
std::optional<GidEntry> read_gid(verbs::Context* context, const Port& port, int index);

// The port's address now; nothing if it is down or has none. A GID's index moves when a link flaps, so call it for
// every path. `gid_hint`: the index of the last time, or -1; it saves reading the whole table.
std::optional<PortAddress> find_address(verbs::Context* context, const Port& port, const Options& options,
                                        int gid_hint);

// The way from our port to a peer's. `traffic_class`: the communicator's, or -1.
verbs::AddressVector route(const Port& port, const PortAddress& own, const PortAddress& peer, const Options& options,
                           int traffic_class);

// The index of the partition key that the settings choose; nothing if the port lacks that key. The subnet manager
// orders each port's table, and may change it.
std::optional<uint16_t> find_pkey(verbs::Context* context, const Port& port, const Options& options);

}  // namespace cwsnap::rdma
