#include "options.h"

#include <arpa/inet.h>
#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <set>
#include <sstream>
#include <stdexcept>

#include "../settings.h"

namespace cwsnap::rdma {
namespace {

// Whether a variable of NCCL says where packets go. Ignoring it could put a job on the wrong network, or hang it.
// Judged by the words of its name, because each release of NCCL adds variables.
bool chooses_path(const std::string& name) {
  // The first only prints. The second has no effect without NCCL_IB_SUBNET_AWARE_ROUTING.
  if (name == "NCCL_IB_WARN_RAIL_LOCAL" || name == "NCCL_IB_SUBNET_PREFIX_LEN") return false;
  for (const std::string word : {"ADDR", "FLID", "GID", "HCA", "LID", "PATH", "PKEY", "PLANE", "RAIL", "ROUTE",
                                 "ROUTING", "SUBNET", "VLAN"})
    if ((name + "_").find("_" + word + "_") != name.npos) return true;
  return false;
}

// Reads NCCL's variables, and remembers which.
class NcclVariables {
 public:
  std::string text(const char* name) { return text_variable(read_.insert(name).first->c_str()); }

  // Decimal, octal or hexadecimal, as NCCL reads them.
  int number(const char* name, int usual, int least, int most) {
    const std::string value = text(name);
    if (value.empty()) return usual;
    char* end = nullptr;
    const long long found = std::strtoll(value.c_str(), &end, 0);
    const bool whole = end != value.c_str() && value.find_first_not_of(" \t", end - value.c_str()) == value.npos;
    if (!whole || found < least || found > most)
      throw std::runtime_error(std::string(name) + "=" + value + " is not a number from " +
                               std::to_string(least) + " to " + std::to_string(most));
    return static_cast<int>(found);
  }

  void check_others() const {
    std::string others;
    for (char** entry = environ; *entry; ++entry) {
      const std::string line = *entry, name = line.substr(0, line.find('='));
      if (name.rfind("NCCL_IB_", 0) != 0 || line.size() <= name.size() + 1 || read_.count(name)) continue;
      if (chooses_path(name) && line != name + "=0")
        throw std::runtime_error(line + " chooses a path, and the plugin's RDMA transport does not know that "
                                 "variable. Unset it, or use NCCL's own transport");
      others += (others.empty() ? "" : ", ") + name;
    }
    if (!others.empty()) warn("the plugin's RDMA transport ignores " + others);
  }

 private:
  std::set<std::string> read_;
};

AddressRange parse_range(const std::string& text) {
  AddressRange range;
  if (text.empty()) return range;
  const size_t slash = std::min(text.find('/'), text.size());
  const std::string address = text.substr(0, slash), bits = text.substr(std::min(slash + 1, text.size()));
  const bool ipv4 = address.find(':') == address.npos;
  const bool digits = !bits.empty() && bits.size() <= 3 && bits.find_first_not_of("0123456789") == bits.npos;
  range.bits = std::atoi(bits.c_str()) + (ipv4 ? 96 : 0);
  if (!digits || range.bits > 128 ||
      inet_pton(AF_INET6, ((ipv4 ? "::ffff:" : "") + address).c_str(), range.prefix.data()) != 1)
    throw std::runtime_error("NCCL_IB_ADDR_RANGE=" + text + " is not a range such as 10.1.0.0/16");
  return range;
}

}  // namespace

Options Options::read() {
  NcclVariables nccl;
  // `run --gpu` sets 01, which is meant for NCCL's own transport only.
  if (nccl.text("NCCL_IB_DISABLE") != "01" && nccl.number("NCCL_IB_DISABLE", 0, 0, 1))
    throw std::runtime_error("CWSNAP_NET_TRANSPORT=rdma contradicts NCCL_IB_DISABLE=1; unset one");
  Options o;
  o.backups = text_variable("CWSNAP_NET_BACKUPS");
  o.routed = number_variable("CWSNAP_NET_ROUTED", 0, 0, 1);
  o.devices = nccl.text("NCCL_IB_HCA");
  o.merge_functions = nccl.number("NCCL_IB_MERGE_VFS", 1, 0, 1);
  o.queue_pairs = nccl.number("NCCL_IB_QPS_PER_CONNECTION", o.queue_pairs, 1, 128);
  if (o.queue_pairs > kMostQueuePairs) {
    o.queue_pairs = kMostQueuePairs;
    warn("NCCL_IB_QPS_PER_CONNECTION is lowered to the plugin's limit, " + std::to_string(kMostQueuePairs));
  }
  o.gid_index = nccl.number("NCCL_IB_GID_INDEX", o.gid_index, -1, 255);
  o.routable_gid_index = nccl.number("NCCL_IB_ROUTABLE_FLID_GID_INDEX", o.routable_gid_index, 0, 255);
  o.roce_version = nccl.number("NCCL_IB_ROCE_VERSION_NUM", o.roce_version, 1, 2);
  const std::string family = nccl.text("NCCL_IB_ADDR_FAMILY");
  o.ipv6 = family == "AF_INET6";
  if (!o.ipv6 && !family.empty() && family != "AF_INET")
    throw std::runtime_error("NCCL_IB_ADDR_FAMILY=" + family + " is neither AF_INET nor AF_INET6");
  o.address_range = parse_range(nccl.text("NCCL_IB_ADDR_RANGE"));
  o.traffic_class = nccl.number("NCCL_IB_TC", o.traffic_class, -1, 255);
  o.grant_traffic_class = nccl.number("NCCL_IB_FIFO_TC", o.grant_traffic_class, -1, 255);
  o.service_level = nccl.number("NCCL_IB_SL", o.service_level, -1, 15);
  o.pkey_index = nccl.number("NCCL_IB_PKEY", o.pkey_index, 0, 65535);
  o.pkey = nccl.number("NCCL_IB_PKEY_VALUE", o.pkey, -1, 65535);
  // A NIC has five bits for the one and three for the other. Who sets more wants more patience, not the low bits.
  o.timeout = nccl.number("NCCL_IB_TIMEOUT", o.timeout, 0, INT32_MAX);
  if (o.timeout > 31) o.timeout = 0;
  o.retries = std::min(nccl.number("NCCL_IB_RETRY_CNT", o.retries, 0, INT32_MAX), 7);
  o.adaptive_routing = nccl.number("NCCL_IB_ADAPTIVE_ROUTING", o.adaptive_routing, -2, 1);
  if (const int above = nccl.number("NCCL_IB_AR_THRESHOLD", -2, -2, INT32_MAX); above != -2)
    o.adaptive_above = std::max(above, 0);
  o.relaxed_ordering = nccl.number("NCCL_IB_PCI_RELAXED_ORDERING", 2, 0, 2);
  o.flush = !nccl.number("NCCL_GDR_FLUSH_DISABLE", 0, 0, 1);
  nccl.check_others();
  return o;
}

bool AddressRange::has(const std::array<uint8_t, 16>& address) const {
  for (int bit = 0; bit < bits; ++bit)
    if ((address[bit / 8] ^ prefix[bit / 8]) & 0x80 >> bit % 8) return false;
  return true;
}

std::optional<Labels> chooses(const std::string& list, const std::string& device, int port) {
  const bool except = list[0] == '^', exact = list[except] == '=';
  std::stringstream words(list.substr(except + exact));
  for (std::string word; std::getline(words, word, ',');) {
    std::stringstream fields(word);
    std::string name;
    std::getline(fields, name, ':');
    int numbers[] = {-1, -1, -1};  // port, rail, plane
    for (int& number : numbers)
      if (std::string field; std::getline(fields, field, ':') && !field.empty()) number = std::atoi(field.c_str());
    if (name.empty() || (exact ? device != name : device.rfind(name, 0) != 0)) continue;
    if (numbers[0] >= 0 && numbers[0] != port) continue;
    if (except) return {};
    return Labels{static_cast<int16_t>(numbers[1]), static_cast<int16_t>(numbers[2])};
  }
  if (except || list.size() == exact) return Labels{};
  return {};
}

}  // namespace cwsnap::rdma
