#include "ports.h"

#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <climits>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <stdexcept>
#include <tuple>

#include "../settings.h"
#include "verbs.h"

namespace cwsnap::rdma {
namespace {

constexpr size_t kUsualBackups = 3;  // each costs a registration of all memory
constexpr int kOtherSocket = 100;

int speed_of(const verbs::PortAttr& port) {
  constexpr int kLanes[] = {1, 4, 8, 12, 2};
  constexpr int kLaneSpeeds[] = {2500, 5000, 10'000, 10'000, 14'000, 25'000, 50'000, 100'000, 200'000};
  const unsigned speed = port.active_speed_ex ? port.active_speed_ex : port.active_speed;
  return kLanes[__builtin_ctz(port.active_width | 1 << 4)] * kLaneSpeeds[__builtin_ctz(speed | 1 << 8)];
}

// A driver that knows dmabuf complains about the descriptor; another one about the call.
bool takes_dmabuf(verbs::Context* context) {
  const auto& ibv = verbs::library();
  verbs::Pd* pd = ibv.reg_dmabuf_mr ? ibv.alloc_pd(context) : nullptr;
  if (!pd) return false;
  errno = 0;
  ibv.reg_dmabuf_mr(pd, 0, 0, 0, -1, 0);
  const bool known = errno != EOPNOTSUPP && errno != EPROTONOSUPPORT;
  ibv.dealloc_pd(pd);
  return known;
}

void add_ports(verbs::Context* context, const Options& options, std::vector<Port>& found) {
  const auto& ibv = verbs::library();
  verbs::DeviceAttr device{};
  if (ibv.query_device(context, &device)) return;
  Port port;
  port.device = context->device->name;
  port.sysfs = context->device->ibdev_path;
  char path[PATH_MAX];
  if (realpath((port.sysfs + "/device").c_str(), path)) port.pci_path = path;
  if (int node = -1; std::ifstream(port.pci_path + "/numa_node") >> node) port.numa_node = node;
  port.guid = device.sys_image_guid;
  port.most_queue_pairs = device.max_qp;
  port.dmabuf = takes_dmabuf(context);
  for (int number = 1; number <= device.phys_port_cnt; ++number) {
    verbs::PortAttr facts{};
    port.number = static_cast<uint8_t>(number);
    if (!chooses(options.devices, port.device, number) || ibv.query_port(context, port.number, &facts)) continue;
    port.name = port.device + (number == 1 ? "" : ":" + std::to_string(number));
    port.speed = speed_of(facts);
    port.ethernet = facts.link_layer == verbs::kLinkEthernet;
    port.active = facts.state == verbs::kPortActive;
    found.push_back(port);
  }
}

}  // namespace

std::vector<Port> find_ports(const Options& options) {
  const auto& ibv = verbs::library();
  std::vector<Port> found;
  std::string seen;
  int count = 0;
  verbs::Device** all = ibv.get_device_list(&count);
  for (int i = 0; all && i < count; ++i) {
    seen += std::string(i ? ", " : "") + all[i]->name;
    if (verbs::Context* context = ibv.open_device(all[i])) {
      add_ports(context, options, found);
      ibv.close_device(context);
    } else {
      seen += std::string(" (can't be opened: ") + std::strerror(errno) + ")";
    }
  }
  if (all) ibv.free_device_list(all);
  if (seen.empty())
    throw std::runtime_error("libibverbs finds no RDMA device. A container needs /dev/infiniband and rdma-core");
  if (std::none_of(found.begin(), found.end(), [](const Port& port) { return port.active; }))
    throw std::runtime_error("no RDMA port is active and chosen by NCCL_IB_HCA=" + options.devices +
                             "; the devices are " + seen);
  if (found.size() > kMostRails)
    throw std::runtime_error("there are more than " + std::to_string(kMostRails) +
                             " RDMA ports; choose some with NCCL_IB_HCA");
  std::sort(found.begin(), found.end(), [](const Port& one, const Port& other) {
    return std::tie(one.pci_path, one.name) < std::tie(other.pci_path, other.name);
  });
  return found;
}

int distance(const Port& one, const Port& other) {
  const std::string a = one.pci_path + "/", b = other.pci_path + "/";
  const auto [from_a, from_b] = std::mismatch(a.begin(), a.end(), b.begin(), b.end());
  const auto steps = std::count(from_a, a.end(), '/') + std::count(from_b, b.end(), '/');
  return static_cast<int>(steps) + (one.numa_node == other.numa_node ? 0 : kOtherSocket);
}

std::vector<int> backups_of(int home, const std::vector<Port>& ports, const Options& options) {
  const bool named = !options.backups.empty();
  const int count = static_cast<int>(ports.size());
  std::vector<int> found;
  for (int step = 1; step < count; ++step) {  // from home on, so that equal neighbours are chosen evenly
    const Port& port = ports[(home + step) % count];
    const bool near = port.active && port.numa_node == ports[home].numa_node;
    if (port.ethernet == ports[home].ethernet && (named ? chooses(options.backups, port.device, port.number) : near))
      found.push_back((home + step) % count);
  }
  std::stable_sort(found.begin(), found.end(), [&](int one, int other) {
    return distance(ports[home], ports[one]) < distance(ports[home], ports[other]);
  });
  if (!named && found.size() > kUsualBackups) found.resize(kUsualBackups);
  return found;
}

bool has_peer_memory() {
  for (const char* path : {"/sys/module/nvidia_peermem/version", "/sys/kernel/mm/memory_peers/nv_mem/version",
                           "/sys/kernel/mm/memory_peers/nv_mem_nc/version", "/sys/kernel/mm/memory_peers/amdkfd/version"})
    if (!access(path, F_OK)) return true;
  return false;
}

}  // namespace cwsnap::rdma
