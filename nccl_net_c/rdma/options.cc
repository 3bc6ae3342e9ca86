#include "options.h"

#include <cstdlib>
#include <sstream>
#include <stdexcept>

#include "../settings.h"

namespace cwsnap::rdma {

Options Options::read() {
  const auto small = [](const char* name, int usual, int least, int most) {
    return static_cast<int>(number_variable(name, usual, least, most));
  };
  // `run --gpu` writes 01, to keep only NCCL itself from opening the devices (snapshot/gpu/environment.py).
  if (text_variable("NCCL_IB_DISABLE") != "01" && small("NCCL_IB_DISABLE", 0, 0, 1))
    throw std::runtime_error("CWSNAP_NET_TRANSPORT=rdma contradicts NCCL_IB_DISABLE=1; unset one");
  Options o;
  o.devices = text_variable("NCCL_IB_HCA");
  o.backups = text_variable("CWSNAP_NET_BACKUPS");
  o.routed = small("CWSNAP_NET_ROUTED", 0, 0, 1);
  o.queue_pairs = small("NCCL_IB_QPS_PER_CONNECTION", o.queue_pairs, 1, kMostQueuePairs);
  o.gid_index = small("NCCL_IB_GID_INDEX", o.gid_index, -1, 255);
  o.roce_version = small("NCCL_IB_ROCE_VERSION_NUM", o.roce_version, 1, 2);
  o.ipv6 = text_variable("NCCL_IB_ADDR_FAMILY") == "AF_INET6";
  o.address_range = text_variable("NCCL_IB_ADDR_RANGE");
  o.traffic_class = small("NCCL_IB_TC", o.traffic_class, -1, 255);
  o.service_level = small("NCCL_IB_SL", o.service_level, -1, 15);
  o.pkey_index = small("NCCL_IB_PKEY", o.pkey_index, 0, 65535);
  o.timeout = small("NCCL_IB_TIMEOUT", o.timeout, 0, 31);
  o.retries = small("NCCL_IB_RETRY_CNT", o.retries, 0, 255) & 7;  // NICs keep three bits
  o.adaptive_routing = small("NCCL_IB_ADAPTIVE_ROUTING", o.adaptive_routing, -2, 1);
  o.adaptive_above = small("NCCL_IB_AR_THRESHOLD", o.adaptive_above, 0, INT32_MAX);
  o.relaxed_ordering = small("NCCL_IB_PCI_RELAXED_ORDERING", 2, 0, 2);
  return o;
}

bool chooses(const std::string& list, const std::string& device, int port) {
  if (list.empty()) return true;
  const bool except = list[0] == '^', exact = list[except] == '=';
  std::stringstream words(list.substr(except + exact));
  bool named = false;
  for (std::string word; std::getline(words, word, ',');) {
    const size_t colon = word.find(':');
    const std::string name = word.substr(0, colon);
    const bool any_port = colon == std::string::npos;
    named |= !name.empty() && (exact ? device == name : device.rfind(name, 0) == 0) &&
             (any_port || std::atoi(word.c_str() + colon + 1) == port);
  }
  return named != except;
}

}  // namespace cwsnap::rdma
