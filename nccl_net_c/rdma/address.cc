#include "address.h"

#include <arpa/inet.h>

#include <algorithm>
#include <cstdlib>
#include <fstream>

namespace cwsnap::rdma {
namespace {

constexpr int kRoutableGid = 1;  // with InfiniBand routers, this GID has the LID for other subnets

bool is_ipv4(const verbs::Gid& gid) {
  return std::count(gid.raw.begin(), gid.raw.begin() + 10, 0) == 10 && gid.raw[10] == 0xff && gid.raw[11] == 0xff;
}

bool in_range(const verbs::Gid& gid, const std::string& range) {
  const size_t slash = range.find('/');
  uint8_t prefix[16];
  const bool v4 = is_ipv4(gid);
  if (slash == std::string::npos || inet_pton(v4 ? AF_INET : AF_INET6, range.substr(0, slash).c_str(), prefix) != 1)
    return range.empty();
  const uint8_t* address = gid.raw.data() + (v4 ? 12 : 0);
  for (int bit = 0; bit < std::min(std::atoi(range.c_str() + slash + 1), v4 ? 32 : 128); ++bit)
    if ((address[bit / 8] ^ prefix[bit / 8]) & 0x80 >> bit % 8) return false;
  return true;
}

constexpr int kBestGid = 4;

// How well a RoCE GID suits the settings, up to kBestGid; 0 if the entry is empty or outside the range.
int rate_gid(verbs::Context* context, const Port& port, const Options& options, int index) {
  verbs::Gid gid{};
  if (verbs::library().query_gid(context, port.number, index, &gid)) return 0;
  if (std::count(gid.raw.begin() + 8, gid.raw.end(), 0) == 8 || !in_range(gid, options.address_range)) return 0;
  std::string type;
  std::getline(std::ifstream(port.sysfs + "/ports/" + std::to_string(port.number) + "/gid_attrs/types/" +
                             std::to_string(index)),
               type);
  const bool version = (type == "RoCE v2") == (options.roce_version == 2);
  const bool link_local = gid.raw[0] == 0xfe && gid.raw[1] == 0x80;
  return 1 + version + 2 * (!link_local && is_ipv4(gid) != options.ipv6);
}

int roce_gid(verbs::Context* context, const Port& port, const Options& options, int count, int hint) {
  if (options.gid_index >= 0) return options.gid_index;
  if (hint >= 0 && rate_gid(context, port, options, hint) == kBestGid) return hint;
  int best = -1, best_rating = 0;
  for (int index = 0; index < std::min(count, 256) && best_rating < kBestGid; ++index)
    if (const int rating = rate_gid(context, port, options, index); rating > best_rating)
      best = index, best_rating = rating;
  return best;
}

uint16_t foreign_lid(const verbs::Gid& gid) { return static_cast<uint16_t>(gid.raw[4] << 8 | gid.raw[5]); }

}  // namespace

std::optional<PortAddress> find_address(verbs::Context* context, const Port& port, const Options& options,
                                        int gid_hint) {
  const auto& ibv = verbs::library();
  verbs::PortAttr facts{};
  if (ibv.query_port(context, port.number, &facts) || facts.state != verbs::kPortActive) return {};
  PortAddress found{};
  int index = 0;
  if (port.ethernet)
    index = roce_gid(context, port, options, facts.gid_tbl_len, gid_hint);
  else if (facts.gid_tbl_len > kRoutableGid && !ibv.query_gid(context, port.number, kRoutableGid, &found.gid) &&
           foreign_lid(found.gid))
    index = kRoutableGid;
  if (index < 0 || ibv.query_gid(context, port.number, index, &found.gid)) return {};
  found.lid = facts.lid;
  found.gid_index = static_cast<uint8_t>(index);
  found.mtu = static_cast<uint8_t>(facts.active_mtu);
  found.ethernet = port.ethernet;
  found.needs_grh = facts.flags & verbs::kPortNeedsGrh;
  return found;
}

verbs::AddressVector route(const Port& port, const PortAddress& own, const PortAddress& peer, const Options& options,
                           int traffic_class) {
  const auto either = [&](int setting) { return static_cast<uint8_t>(setting >= 0 ? setting : std::max(traffic_class, 0)); };
  const bool other_subnet = !std::equal(own.gid.raw.begin() + 6, own.gid.raw.begin() + 8, peer.gid.raw.begin() + 6);
  verbs::AddressVector way{};
  way.port_num = port.number;
  way.sl = either(options.service_level) & 15;
  if (!port.ethernet) way.dlid = other_subnet && foreign_lid(peer.gid) ? foreign_lid(peer.gid) : peer.lid;
  way.is_global = port.ethernet || other_subnet || own.needs_grh;
  if (way.is_global) way.grh = {peer.gid, 0, own.gid_index, 255, port.ethernet ? either(options.traffic_class) : uint8_t{}};
  return way;
}

}  // namespace cwsnap::rdma
