// The RDMA transport's settings from the environment. docs/guides/rdma.md has the table for users.
#pragma once

#include <cstdint>
#include <string>

namespace cwsnap::rdma {

constexpr int kMostQueuePairs = 16;

struct Options {
  std::string devices, backups;  // as in NCCL_IB_HCA
  bool routed = false;           // a rail reaches the peer's other rails too
  int queue_pairs = 1;
  int gid_index = -1, roce_version = 2;
  bool ipv6 = false;
  std::string address_range;  // ADDRESS/BITS
  int traffic_class = -1, service_level = -1, pkey_index = 0;
  int timeout = 20, retries = 7;
  int adaptive_routing = -1;  // -1: on InfiniBand
  uint32_t adaptive_above = 8192;
  bool relaxed_ordering = true;

  // Throws std::runtime_error with a message for the user.
  static Options read();
};

// Whether `list` in the syntax of NCCL_IB_HCA (mlx5  ^mlx5_2  =mlx5_0:1,mlx5_1) chooses a port.
bool chooses(const std::string& list, const std::string& device, int port);

}  // namespace cwsnap::rdma
