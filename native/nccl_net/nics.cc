#include "nics.h"

#include <arpa/inet.h>
#include <ifaddrs.h>
#include <linux/netlink.h>
#include <linux/rtnetlink.h>
#include <net/if.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <climits>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <map>
#include <sstream>
#include <stdexcept>
#include <string_view>

#include "auth.h"

namespace cwsnap {
namespace {

constexpr std::array<uint8_t, 12> kMapped{0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff};

bool is_mapped(const Address& address) { return std::equal(kMapped.begin(), kMapped.end(), address.begin()); }

std::string pci_path(const std::string& name) {
  char path[PATH_MAX];
  return realpath(("/sys/class/net/" + name + "/device").c_str(), path) ? path : "";
}

// The address that was added or removed. Events of a point-to-point link name two; ours is the local one.
Address address_in(nlmsghdr* message) {
  auto* head = static_cast<ifaddrmsg*>(NLMSG_DATA(message));
  Address found{};
  auto left = static_cast<unsigned>(IFA_PAYLOAD(message));
  for (auto* part = IFA_RTA(head); RTA_OK(part, left); part = RTA_NEXT(part, left)) {
    if (part->rta_type != IFA_LOCAL && (part->rta_type != IFA_ADDRESS || found != Address{})) continue;
    if (head->ifa_family == AF_INET) std::copy(kMapped.begin(), kMapped.end(), found.begin());
    const size_t size = head->ifa_family == AF_INET ? 4 : 16;
    std::memcpy(found.data() + 16 - size, RTA_DATA(part), size);
  }
  return found;
}

// Whether `list` in the syntax of NCCL_SOCKET_IFNAME (eth,ib  ^docker  =eth0,eth1) chooses a name.
bool chosen(const std::string& list, const std::string& name) {
  if (list.empty()) return name != "lo" && name.rfind("docker", 0) != 0 && name.rfind("virbr", 0) != 0;
  const bool except = list[0] == '^';
  const size_t begin = except;
  const bool exact = list.size() > begin && list[begin] == '=';
  std::stringstream words(list.substr(begin + exact));
  bool named = false;
  for (std::string word; std::getline(words, word, ',');)
    named |= exact ? name == word : !word.empty() && name.rfind(word, 0) == 0;
  return named != except;
}

}  // namespace

Address address_of(const sockaddr* address) {
  Address found{};
  if (address->sa_family == AF_INET6) {
    std::memcpy(found.data(), &reinterpret_cast<const sockaddr_in6*>(address)->sin6_addr, 16);
  } else {
    std::copy(kMapped.begin(), kMapped.end(), found.begin());
    std::memcpy(found.data() + 12, &reinterpret_cast<const sockaddr_in*>(address)->sin_addr, 4);
  }
  return found;
}

SocketAddress::SocketAddress(const Address& address, uint16_t port) {
  if (is_mapped(address)) {
    auto* to = reinterpret_cast<sockaddr_in*>(&storage);
    to->sin_family = AF_INET;
    to->sin_port = htons(port);
    std::memcpy(&to->sin_addr, address.data() + 12, 4);
    size = sizeof *to;
  } else {
    auto* to = reinterpret_cast<sockaddr_in6*>(&storage);
    to->sin6_family = AF_INET6;
    to->sin6_port = htons(port);
    std::memcpy(&to->sin6_addr, address.data(), 16);
    size = sizeof *to;
  }
}

std::string show(const Address& address) {
  char text[INET6_ADDRSTRLEN];
  if (is_mapped(address))
    inet_ntop(AF_INET, address.data() + 12, text, sizeof text);
  else
    inet_ntop(AF_INET6, address.data(), text, sizeof text);
  return text;
}

std::vector<Nic> find_nics(const Settings& settings) {
  ifaddrs* all = nullptr;
  if (getifaddrs(&all)) throw std::runtime_error("the kernel does not tell the addresses of this host");
  std::map<std::string, std::array<Address, 2>> addresses;  // by name: IPv4, IPv6
  for (ifaddrs* one = all; one; one = one->ifa_next) {
    if (!one->ifa_addr || !(one->ifa_flags & IFF_UP) || !chosen(settings.interfaces, one->ifa_name)) continue;
    const int family = one->ifa_addr->sa_family;
    if (family != AF_INET && family != AF_INET6) continue;
    const Address address = address_of(one->ifa_addr);
    if (address[0] == 0xfe && (address[1] & 0xc0) == 0x80) continue;  // link-local: means nothing to a peer
    Address& place = addresses[one->ifa_name][family == AF_INET6];
    if (place == Address{}) place = address;
  }
  freeifaddrs(all);
  const bool all_have_4 = std::all_of(addresses.begin(), addresses.end(),
                                      [](const auto& nic) { return nic.second[0] != Address{}; });
  const bool use_6 = settings.family == 6 || (settings.family == 0 && !all_have_4);
  std::vector<Nic> found;
  for (const auto& [name, both] : addresses) {
    if (both[use_6] == Address{}) continue;
    Nic nic;
    nic.name = name;
    nic.pci_path = pci_path(name);
    nic.index = if_nametoindex(name.c_str());
    nic.address = both[use_6];
    int speed = 0;
    if (std::ifstream("/sys/class/net/" + name + "/speed") >> speed && speed > 0) nic.speed = speed;
    found.push_back(nic);
  }
  return found;
}

// A mark is an alternative name of the loopback interface.
std::set<std::string> disabled_names() {
  static constexpr std::string_view kPrefix = "cwsnap-disabled-";
  constexpr int kProperties = 52;  // IFLA_PROP_LIST, which older headers lack
  struct {
    nlmsghdr head;
    ifinfomsg link;
  } request{};
  request.head = {sizeof request, RTM_GETLINK, NLM_F_REQUEST, 0, 0};
  request.link.ifi_index = kLoopback;
  std::vector<nlmsghdr> answer(4096);
  ssize_t size = -1;
  if (const int fd = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, NETLINK_ROUTE); fd >= 0) {
    if (send(fd, &request, sizeof request, 0) > 0)
      size = recv(fd, answer.data(), answer.size() * sizeof(nlmsghdr), MSG_DONTWAIT);
    ::close(fd);
  }
  std::set<std::string> found;
  nlmsghdr* message = answer.data();
  if (size < 0 || !NLMSG_OK(message, static_cast<unsigned>(size)) || message->nlmsg_type != RTM_NEWLINK) return found;
  int left = static_cast<int>(IFLA_PAYLOAD(message));
  for (rtattr* part = IFLA_RTA(NLMSG_DATA(message)); RTA_OK(part, left); part = RTA_NEXT(part, left)) {
    if ((part->rta_type & NLA_TYPE_MASK) != kProperties) continue;
    int inside = static_cast<int>(RTA_PAYLOAD(part));
    for (auto* one = static_cast<rtattr*>(RTA_DATA(part)); RTA_OK(one, inside); one = RTA_NEXT(one, inside)) {
      const auto* text = static_cast<const char*>(RTA_DATA(one));
      const std::string name(text, strnlen(text, RTA_PAYLOAD(one)));
      if (name.rfind(kPrefix, 0) == 0) found.insert(name.substr(kPrefix.size()));
    }
  }
  return found;
}

// Subscribes a netlink socket to link and address events, in a way that lets its process be taken and restored.
static bool subscribe(int fd) {
  // The socket never sends. This timeout only tells native/criu_cow/dump_fixes/link_events.c that a snapshot may lack
  // its unread messages.
  const timeval only_events{0x6377, 0};
  setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &only_events, sizeof only_events);
  sockaddr_nl address{};
  address.nl_family = AF_NETLINK;
  address.nl_groups = RTMGRP_LINK | RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR;
  const auto bound = [&] { return !bind(fd, reinterpret_cast<sockaddr*>(&address), sizeof address); };
  // A restore needs the same port id. The kernel would choose our pid, which other jobs have too, each in its own
  // pid namespace. So we draw one above all pids, and leave the choice to the kernel only if that is taken.
  fill_random(&address.nl_pid, sizeof address.nl_pid);
  address.nl_pid = address.nl_pid >> 2 | 1u << 30;
  if (bound()) return true;
  address.nl_pid = 0;
  return bound();
}

NicMonitor::NicMonitor(Loop& loop, Changed changed)
    : loop_(loop),
      fd_(socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC | SOCK_NONBLOCK, NETLINK_ROUTE)),
      changed_(std::move(changed)) {
  if (fd_ < 0 || !subscribe(fd_)) {
    if (fd_ >= 0) ::close(fd_);
    fd_ = -1;
    warn("the kernel gives no news about links: a pulled cable is noticed later, by silence");
    return;
  }
  loop_.watch(fd_, EPOLLIN, this);
}

void NicMonitor::close() {
  if (fd_ >= 0) loop_.close(fd_);
  fd_ = -1;
}

void NicMonitor::ready(uint32_t) {
  alignas(nlmsghdr) char buffer[16384];
  for (ssize_t size; (size = recv(fd_, buffer, sizeof buffer, 0)) > 0;) {
    auto left = static_cast<unsigned>(size);
    for (auto* message = reinterpret_cast<nlmsghdr*>(buffer); NLMSG_OK(message, left);
         message = NLMSG_NEXT(message, left)) {
      if (message->nlmsg_type == RTM_NEWLINK || message->nlmsg_type == RTM_DELLINK) {
        const auto* link = static_cast<const ifinfomsg*>(NLMSG_DATA(message));
        const unsigned needed = IFF_UP | IFF_RUNNING;
        changed_(link->ifi_index, nullptr,
                 message->nlmsg_type == RTM_NEWLINK && (link->ifi_flags & needed) == needed);
      } else if (message->nlmsg_type == RTM_NEWADDR || message->nlmsg_type == RTM_DELADDR) {
        const Address address = address_in(message);
        changed_(static_cast<const ifaddrmsg*>(NLMSG_DATA(message))->ifa_index, &address,
                 message->nlmsg_type == RTM_NEWADDR);
      }
    }
  }
}

}  // namespace cwsnap
