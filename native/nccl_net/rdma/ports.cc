#include "ports.h"

#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <climits>
#include <cstdlib>
#include <fstream>
#include <memory>
#include <stdexcept>
#include <tuple>

#include "../settings.h"
#include "address.h"

namespace cwsnap::rdma {
namespace {

constexpr size_t kUsualBackups = 3;  // each costs a registration of all memory
constexpr int kOtherNumaNode = 100, kOtherSocket = 200;

int speed_of(verbs::Context* context, uint8_t number, const verbs::PortAttr& port) {
  // Only this call knows the speed of a bond.
  const auto exact = verbs::library().query_port_speed;
  if (uint64_t hundreds = 0; exact && !exact(context, number, &hundreds) && hundreds)
    return static_cast<int>(100 * hundreds);
  constexpr int kLanes[] = {1, 4, 8, 12, 2};
  constexpr int kLaneSpeeds[] = {2500, 5000, 10'000, 10'000, 14'000, 25'000, 50'000, 100'000, 200'000};
  const unsigned speed = port.active_speed_ex ? port.active_speed_ex : port.active_speed;
  return kLanes[__builtin_ctz(port.active_width | 1 << 4)] * kLaneSpeeds[__builtin_ctz(speed | 1 << 8)];
}

int first_number(const std::string& file, int usual) {
  int found;
  return std::ifstream(file) >> found ? found : usual;
}

// A socket often has several NUMA nodes: AMD's NPS, Intel's SNC.
int socket_of(const std::string& sys, int numa_node) {
  const int cpu = first_number(sys + "/devices/system/node/node" + std::to_string(numa_node) + "/cpulist", -1);
  const std::string topology = sys + "/devices/system/cpu/cpu" + std::to_string(cpu) + "/topology";
  return first_number(topology + "/physical_package_id", numa_node);
}

// Where the folder of peer memory's clients is depends on the kernel and on the release of OFED.
bool has_peer_memory(const std::string& sys) {
  for (const char* folder : {"/kernel/mm/memory_peers/", "/kernel/memory_peers/", "/memory_peers/"})
    for (const char* client : {"nv_mem", "nv_mem_nc", "amdkfd"})
      if (!access((sys + folder + client + "/version").c_str(), F_OK)) return true;
  return !access((sys + "/module/nvidia_peermem/version").c_str(), F_OK);
}

// DOMAIN:BUS:DEVICE.FUNCTION; empty for a virtual device.
std::string pci_address(const Port& port) {
  const std::string last = port.pci_path.substr(port.pci_path.rfind('/') + 1);
  return last.size() >= 12 && last[last.size() - 2] == '.' && last[last.size() - 5] == ':' ? last : "";
}

void find_cards(std::vector<Port>& ports, const Options& options) {
  for (auto port = ports.begin(); port != ports.end(); ++port) {
    port->card_path = port->pci_path;
    port->number_on_card = port->number;
    if (pci_address(*port).empty()) continue;
    const std::string first = options.merge_functions ? "00.0" : "0";
    port->card_path.replace(port->card_path.size() - first.size(), first.size(), first);
    if (port->spare) continue;
    for (auto earlier = ports.begin(); earlier != port; ++earlier)
      port->number_on_card += earlier->active && !earlier->spare && earlier->card_path == port->card_path;
  }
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

// A list that begins with ^ only takes backups away. It adds no port that the user keeps from NCCL.
bool adds_spares(const Options& options) { return !options.backups.empty() && options.backups[0] != '^'; }

void check_settings(verbs::Context* context, const verbs::PortAttr& facts, const Options& options, Port& port) {
  if (port.active && !find_pkey(context, port, options))
    throw std::runtime_error("NCCL_IB_PKEY_VALUE=" + text_variable("NCCL_IB_PKEY_VALUE") + " is not among the keys in " +
                             port.sysfs + "/ports/" + std::to_string(port.number) +
                             "/pkeys. Correct it, or leave " + port.name + " out with NCCL_IB_HCA");
  if (!port.ethernet && options.pkey < 0 && options.pkey_index >= facts.pkey_tbl_len && port.active)
    throw std::runtime_error("NCCL_IB_PKEY=" + std::to_string(options.pkey_index) + " is beyond the " +
                             std::to_string(facts.pkey_tbl_len) + " entries of " + port.name +
                             ". Give the key's index in " + port.sysfs + "/ports/" + std::to_string(port.number) +
                             "/pkeys, or the key itself as NCCL_IB_PKEY_VALUE");
  if (!port.ethernet || options.gid_index < 0) return;
  port.named_gid = read_gid(context, port, options.gid_index);
  // No refusal: a job comes here again after each take, and a link may have flapped since it started.
  if (!port.named_gid && port.active)
    warn(port.name + " has no address at NCCL_IB_GID_INDEX=" + std::to_string(options.gid_index) +
         ", so the plugin chooses one");
}

// Returns what is to be said of the device if no port is found.
std::string add_ports(verbs::Device* listed, const Options& options, std::vector<Port>& found) {
  const auto& ibv = verbs::library();
  const std::unique_ptr<verbs::Context, int (*)(verbs::Context*)> opened(ibv.open_device(listed), ibv.close_device);
  verbs::Context* context = opened.get();
  verbs::DeviceAttr device{};
  if (!context || ibv.query_device(context, &device)) {
    const std::string why = "can't be opened: " + verbs::reason(errno);
    if (chooses(options.devices, listed->name, 1)) warn(listed->name + (" " + why));
    return why;
  }
  Port port;
  port.device = listed->name;
  port.sysfs = listed->ibdev_path;
  const std::string sys = port.sysfs.substr(0, port.sysfs.rfind("/class/"));
  char path[PATH_MAX];
  if (realpath((port.sysfs + "/device").c_str(), path)) port.pci_path = path;
  port.numa_node = first_number(port.pci_path + "/numa_node", -1);
  port.socket = socket_of(sys, port.numa_node);
  port.guid = device.sys_image_guid;
  port.most_queue_pairs = device.max_qp;
  port.dmabuf = takes_dmabuf(context);
  port.peer_memory = has_peer_memory(sys);
  std::string state = "not chosen";
  for (int number = 1; number <= device.phys_port_cnt; ++number) {
    verbs::PortAttr facts{};
    const auto labels = chooses(options.devices, port.device, number);
    if (!labels && !(adds_spares(options) && chooses(options.backups, port.device, number))) continue;
    if (labels) state = "down";
    port.number = static_cast<uint8_t>(number);
    if (verbs::query_port(context, port.number, facts)) continue;
    port.ethernet = facts.link_layer == verbs::kLinkEthernet;
    if (!port.ethernet && facts.link_layer != verbs::kLinkInfiniBand) return "neither InfiniBand nor RoCE";  // EFA
    port.name = port.device + (number == 1 ? "" : ":" + std::to_string(number));
    port.spare = !labels;
    port.labels = labels.value_or(Labels{});
    port.speed = speed_of(context, port.number, facts);
    port.active = facts.state == verbs::kPortActive;
    found.push_back(port);
    check_settings(context, facts, options, found.back());
  }
  return state;
}

}  // namespace

std::vector<Port> find_ports(const Options& options) {
  const auto& ibv = verbs::library();
  std::vector<Port> found;
  std::string seen;
  int count = 0;
  const std::unique_ptr<verbs::Device*[], void (*)(verbs::Device**)> all(ibv.get_device_list(&count),
                                                                         ibv.free_device_list);
  for (int i = 0; all && i < count; ++i)
    seen += std::string(i ? ", " : "") + all[i]->name + " (" + add_ports(all[i], options, found) + ")";
  if (seen.empty())
    throw std::runtime_error("libibverbs finds no RDMA device. The job needs /dev/infiniband, and rdma-core's "
                             "provider for the NIC, also in a container; `ibv_devinfo` shows what it finds");
  if (std::none_of(found.begin(), found.end(), [](const Port& port) { return port.active && !port.spare; }))
    throw std::runtime_error("no RDMA port is active" +
                             (options.devices.empty() ? "" : " and chosen by NCCL_IB_HCA=" + options.devices) +
                             "; the devices are " + seen);
  const auto is_backup = [&](const Port& port) { return chooses(options.backups, port.device, port.number); };
  if (adds_spares(options) && std::none_of(found.begin(), found.end(), is_backup))
    warn("CWSNAP_NET_BACKUPS=" + options.backups + " names no RDMA port of this host");
  if (found.size() > kMostRails)  // as a rule, virtual functions that nobody uses
    found.erase(std::remove_if(found.begin(), found.end(), [](const Port& port) { return !port.active; }),
                found.end());
  if (found.size() > kMostRails)
    throw std::runtime_error("there are more than " + std::to_string(kMostRails) +
                             " active RDMA ports; choose some with NCCL_IB_HCA");
  // By the address, not the path: in a virtual machine, the folders above it can have random names.
  const auto place = [](const Port& port) {
    const std::string address = pci_address(port);
    return std::tuple(address.empty(), address.size(), address, port.device, port.number);
  };
  std::sort(found.begin(), found.end(), [&](const Port& one, const Port& other) { return place(one) < place(other); });
  find_cards(found, options);
  return found;
}

int distance(const Port& one, const Port& other) {
  const std::string a = one.pci_path + "/", b = other.pci_path + "/";
  const auto [from_a, from_b] = std::mismatch(a.begin(), a.end(), b.begin(), b.end());
  const auto steps = std::count(from_a, a.end(), '/') + std::count(from_b, b.end(), '/');
  return static_cast<int>(steps) + (one.numa_node == other.numa_node ? 0 : kOtherNumaNode) +
         (one.socket == other.socket ? 0 : kOtherSocket);
}

std::vector<int> backups_of(int home, const std::vector<Port>& ports, const Options& options) {
  const bool named = adds_spares(options);
  const int count = static_cast<int>(ports.size());
  std::vector<int> found;
  for (int step = 1; step < count; ++step) {  // from home on, so that equal neighbours are chosen evenly
    const Port& port = ports[(home + step) % count];
    const bool near = port.active && port.socket == ports[home].socket;
    if (port.ethernet == ports[home].ethernet && chooses(options.backups, port.device, port.number) && (named || near))
      found.push_back((home + step) % count);
  }
  std::stable_sort(found.begin(), found.end(), [&](int one, int other) {
    return distance(ports[home], ports[one]) < distance(ports[home], ports[other]);
  });
  if (!named && found.size() > kUsualBackups) found.resize(kUsualBackups);
  return found;
}

}  // namespace cwsnap::rdma
