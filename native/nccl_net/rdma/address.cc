#include "address.h"

#include <endian.h>

#include <algorithm>
#include <fstream>

namespace cwsnap::rdma {
namespace {

bool is_ipv4(const verbs::Gid& gid) {
  return std::count(gid.raw.begin(), gid.raw.begin() + 10, 0) == 10 && gid.raw[10] == 0xff && gid.raw[11] == 0xff;
}

constexpr int kBestGid = 4;

// How well a RoCE GID suits the settings, up to kBestGid; 0 if it must not be used.
int rate_gid(verbs::Context* context, const Port& port, const Options& options, int index) {
  const auto entry = read_gid(context, port, index);
  if (!entry) return 0;
  // NCCL_IB_GID_INDEX stands for the address that it had at the start, wherever that is now.
  if (port.named_gid) return *entry == *port.named_gid ? kBestGid : index == options.gid_index;
  if (!options.address_range.has(entry->gid.raw)) return 0;
  const bool link_local = entry->gid.raw[0] == 0xfe && entry->gid.raw[1] == 0x80;
  const bool family = is_ipv4(entry->gid) != options.ipv6 || options.address_range.bits;
  return 1 + (entry->roce_version == options.roce_version) + 2 * (!link_local && family);
}

int roce_gid(verbs::Context* context, const Port& port, const Options& options, int count, int hint) {
  for (const int likely : {options.gid_index, hint})
    if (likely >= 0 && rate_gid(context, port, options, likely) == kBestGid) return likely;
  int best = -1, best_rating = 0;
  for (int index = 0; index < std::min(count, 256) && best_rating < kBestGid; ++index)
    if (const int rating = rate_gid(context, port, options, index); rating > best_rating)
      best = index, best_rating = rating;
  return best;
}

uint16_t foreign_lid(const verbs::Gid& gid) { return static_cast<uint16_t>(gid.raw[4] << 8 | gid.raw[5]); }

}  // namespace

std::optional<GidEntry> read_gid(verbs::Context* context, const Port& port, int index) {
  verbs::Gid gid{};
  if (verbs::library().query_gid(context, port.number, index, &gid)) return {};
  if (std::count(gid.raw.begin() + 8, gid.raw.end(), 0) == 8) return {};
  std::string type;  // unreadable if the address is another container's
  std::getline(std::ifstream(port.sysfs + "/ports/" + std::to_string(port.number) + "/gid_attrs/types/" +
                             std::to_string(index)),
               type);
  return GidEntry{gid, type.empty() ? 0 : type == "RoCE v2" ? 2 : 1};
}

std::optional<PortAddress> find_address(verbs::Context* context, const Port& port, const Options& options,
                                        int gid_hint) {
  const auto& ibv = verbs::library();
  verbs::PortAttr facts{};
  if (verbs::query_port(context, port.number, facts) || facts.state != verbs::kPortActive) return {};
  PortAddress found{};
  int index = 0;
  if (port.ethernet)
    index = roce_gid(context, port, options, facts.gid_tbl_len, gid_hint);
  else if (options.routable_gid_index < facts.gid_tbl_len &&
           !ibv.query_gid(context, port.number, options.routable_gid_index, &found.gid) && foreign_lid(found.gid))
    index = options.routable_gid_index;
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
  const auto either = [&](int setting) {
    return static_cast<uint8_t>(setting >= 0 ? setting : std::max(traffic_class, 0));
  };
  const bool other_subnet = !std::equal(own.gid.raw.begin() + 6, own.gid.raw.begin() + 8, peer.gid.raw.begin() + 6);
  verbs::AddressVector way{};
  way.port_num = port.number;
  way.sl = either(options.service_level) & 15;
  if (!port.ethernet) way.dlid = other_subnet && foreign_lid(peer.gid) ? foreign_lid(peer.gid) : peer.lid;
  way.is_global = port.ethernet || other_subnet || own.needs_grh;
  if (way.is_global)
    way.grh = {peer.gid, 0, own.gid_index, 255, port.ethernet ? either(options.traffic_class) : uint8_t{}};
  return way;
}

std::optional<uint16_t> find_pkey(verbs::Context* context, const Port& port, const Options& options) {
  constexpr int kPartition = 0x7fff;  // the top bit is the kind of membership; NCCL ignores it too
  if (port.ethernet) return 0;
  if (options.pkey < 0) return options.pkey_index;
  const auto query = verbs::library().query_pkey;
  const int wanted = options.pkey & kPartition;  // 0 marks an empty entry
  verbs::PortAttr facts{};
  if (!query || !wanted || verbs::query_port(context, port.number, facts)) return {};
  for (uint16_t index = 0; index < facts.pkey_tbl_len; ++index)
    if (uint16_t key = 0; !query(context, port.number, index, &key) && (be16toh(key) & kPartition) == wanted)
      return index;
  return {};
}

}  // namespace cwsnap::rdma
