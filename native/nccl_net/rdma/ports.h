// Finds the RDMA ports of this host, and which of them can stand in for each other.
#pragma once

#include <string>
#include <vector>

#include "options.h"
#include "verbs.h"

namespace cwsnap::rdma {

constexpr int kMostRails = 32;

// An entry of a RoCE port's table of addresses.
struct GidEntry {
  verbs::Gid gid;
  int roce_version;  // 0: unknown

  bool operator==(const GidEntry& other) const {
    return gid.raw == other.gid.raw && roce_version == other.roce_version;
  }
};

struct Port {
  std::string name;  // mlx5_0 for port 1, else mlx5_0:2
  std::string device, sysfs, pci_path;
  uint8_t number = 1;
  uint64_t guid = 0;
  int speed = 0;  // Mbit/s
  int numa_node = -1, socket = -1, most_queue_pairs = 0;
  bool ethernet = false, active = false, dmabuf = false;
  bool peer_memory = false;           // a kernel module lets it register GPU memory by its address
  bool spare = false;                 // only CWSNAP_NET_BACKUPS chooses it, so NCCL does not see it
  std::optional<GidEntry> named_gid;  // what was at NCCL_IB_GID_INDEX when the port was found

  // For NCCL's search, which takes the functions of one NIC for the ports of one PCI device. It would believe
  // that two of them share their bandwidth if they had the same number.
  std::string card_path;
  int number_on_card = 1;
  Labels labels;
};

// The ports that NCCL_IB_HCA chooses and the spares, in PCI order. Those that are down are included, so that a port
// has the same number on all hosts of a kind. No device stays open. Throws std::runtime_error with a message for the
// user.
std::vector<Port> find_ports(const Options& options);

// The numbers of the ports that may carry the traffic of `home`, nearest first.
std::vector<int> backups_of(int home, const std::vector<Port>& ports, const Options& options);

// How many PCI bridges lie between two ports; more for another NUMA node, and most for another socket.
int distance(const Port& one, const Port& other);

}  // namespace cwsnap::rdma
