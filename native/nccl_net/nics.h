// Finds the NICs of this host that carry traffic, and watches their links and addresses.
#pragma once

#include <netinet/in.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <functional>
#include <set>
#include <string>
#include <vector>

#include "loop.h"
#include "settings.h"

namespace cwsnap {

// IPv4 addresses are kept as ::ffff:a.b.c.d.
using Address = std::array<uint8_t, 16>;

Address address_of(const sockaddr* address);
struct SocketAddress {
  SocketAddress(const Address& address, uint16_t port);
  const sockaddr* get() const { return reinterpret_cast<const sockaddr*>(&storage); }
  int family() const { return storage.ss_family; }

  sockaddr_storage storage{};
  socklen_t size;
};
std::string show(const Address& address);

constexpr unsigned kLoopback = 1;  // its ifindex in every network namespace

struct Nic {
  std::string name;
  std::string pci_path;  // empty for virtual ones
  unsigned index = 0;    // the kernel's ifindex
  int speed = 10'000;    // Mbit/s
  Address address{};
  bool carrier = true;
};

// The NICs that `settings` select, sorted by name. Throws std::runtime_error.
std::vector<Nic> find_nics(const Settings& settings);

// A NIC or RDMA port that has appeared on the same host has no place in the connections, and must not fail `resume`.
template <typename Device>
std::vector<Device> without_newcomers(const std::vector<Device>& found, const std::vector<Device>& before) {
  std::vector<Device> known;
  for (const Device& one : found)
    if (std::any_of(before.begin(), before.end(), [&](const Device& old) { return old.name == one.name; }))
      known.push_back(one);
  return known.size() == before.size() ? known : found;
}

// The NICs and rails that `cw-snapshot network disable` has marked in this network namespace.
std::set<std::string> disabled_names();

// Receives the kernel's link and address events.
class NicMonitor : public Watcher {
 public:
  // Called with a NIC's ifindex, the address that changed (null for the link itself), and whether it is
  // usable now.
  using Changed = std::function<void(unsigned index, const Address* address, bool usable)>;
  NicMonitor(Loop& loop, Changed changed);
  void close();
  void ready(uint32_t events) override;

 private:
  Loop& loop_;
  int fd_;
  Changed changed_;
};

}  // namespace cwsnap
