// The RDMA transport's settings from the environment. docs/reference/network.md has the table for users.
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <string>

namespace cwsnap::rdma {

constexpr int kMostQueuePairs = 16;

// Of IPv6 addresses. IPv4 is mapped into them, as in a GID.
struct AddressRange {
  std::array<uint8_t, 16> prefix{};
  int bits = 0;

  bool has(const std::array<uint8_t, 16>& address) const;
};

struct Options {
  std::string devices, backups;  // as in NCCL_IB_HCA
  bool routed = false;           // a rail reaches the peer's other rails too
  bool merge_functions = true;   // the virtual functions of a NIC count as one PCI device
  int queue_pairs = 1;
  int gid_index = -1, roce_version = 2;
  int routable_gid_index = 1;  // with InfiniBand routers, this GID has the LID for other subnets
  bool ipv6 = false;
  AddressRange address_range;
  int traffic_class = -1, grant_traffic_class = -1, service_level = -1, pkey_index = 0;
  int pkey = -1;                  // the partition key itself; if given, `pkey_index` does not count
  int timeout = 20, retries = 7;  // a timeout of 0 is for ever
  int adaptive_routing = -1;      // below 0: on InfiniBand
  uint32_t adaptive_above = 8192;
  bool relaxed_ordering = true, flush = true;

  // Throws std::runtime_error with a message for the user. Of the NCCL_IB_ variables that it does not know, it
  // refuses those that choose a path, and warns of the others.
  static Options read();

  // A receiver's queue pairs carry the grants.
  Options for_receivers() const {
    Options changed = *this;
    if (grant_traffic_class >= 0) changed.traffic_class = grant_traffic_class;
    return changed;
  }
};

// What the user tells NCCL's search about a port's place in the network; -1: nothing.
struct Labels {
  int16_t rail = -1, plane = -1;
};

// Nothing unless `list` chooses the port. The syntax is NCCL_IB_HCA's: [^][=]NAME[:PORT[:RAIL[:PLANE]]],...
std::optional<Labels> chooses(const std::string& list, const std::string& device, int port);

}  // namespace cwsnap::rdma
