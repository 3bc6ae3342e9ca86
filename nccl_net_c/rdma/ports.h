// Finds the RDMA ports of this host, and which of them can stand in for each other.
#pragma once

#include <string>
#include <vector>

#include "options.h"

namespace cwsnap::rdma {

constexpr int kMostRails = 32;

struct Port {
  std::string name;  // mlx5_0 for port 1, else mlx5_0:2
  std::string device, sysfs, pci_path;
  uint8_t number = 1;
  uint64_t guid = 0;
  int speed = 0;  // Mbit/s
  int numa_node = -1, most_queue_pairs = 0;
  bool ethernet = false, active = false, dmabuf = false;
};

// The ports that NCCL_IB_HCA chooses, in PCI order. Those that are down are included, so that a port has the same
// number on all hosts of a kind. No device stays open. Throws std::runtime_error with a message for the user.
std::vector<Port> find_ports(const Options& options);

// The numbers of the ports that may carry the traffic of `home`, nearest first.
std::vector<int> backups_of(int home, const std::vector<Port>& ports, const Options& options);

// How many PCI bridges lie between two ports; more for another socket.
int distance(const Port& one, const Port& other);

// Whether a kernel module lets NICs register GPU memory by its address.
bool has_peer_memory();

}  // namespace cwsnap::rdma
