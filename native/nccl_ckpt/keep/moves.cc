#include "moves.h"

#include <arpa/inet.h>
#include <dlfcn.h>
#include <netinet/in.h>

#include <cstring>

#include "net_plugin.h"

namespace cwsnap::keep::moves {
namespace {

// Published moves are never changed or freed, so readers need no lock, not even in a forked child.
struct Move {
  uint32_t generation;  // of the addresses after this move
  addresses::AddressMap map;
  const Move* earlier;
};
std::atomic<const Move*> latest;
std::atomic<decltype(&::getsockname)> next_getsockname;

// Early, because it may be called where dlsym may not: in a signal handler.
__attribute__((constructor)) void find_getsockname() {
  next_getsockname = reinterpret_cast<decltype(&::getsockname)>(dlsym(RTLD_NEXT, "getsockname"));
}

// The kernel reads sin6_flowinfo only with IPV6_FLOWINFO_SEND, which NCCL does not set.
void* generation_bytes(sockaddr* address) {
  if (address->sa_family == AF_INET) return reinterpret_cast<sockaddr_in*>(address)->sin_zero;
  return address->sa_family == AF_INET6 ? &reinterpret_cast<sockaddr_in6*>(address)->sin6_flowinfo : nullptr;
}

// A generation that we don't know is from before this process began, and so is as old as 0.
void apply_since(uint32_t generation, const Move* move, sockaddr* address) {
  std::vector<const Move*> later;
  for (; move && move->generation != generation; move = move->earlier) later.push_back(move);
  for (auto next = later.rbegin(); next != later.rend(); ++next) addresses::follow((*next)->map, address);
}

std::string as_text(const addresses::Address& address) {
  char text[INET6_ADDRSTRLEN];
  return inet_ntop(address.size() == 4 ? AF_INET : AF_INET6, address.data(), text, sizeof text);
}

// The plugin takes the first pair that fits. As in `addresses::follow`, one port comes before a whole address.
std::string remap_command(const addresses::AddressMap& map) {
  std::string by_port;
  std::string by_address;
  for (const auto& [from, to] : map.peers) {
    const auto& [address, port] = from;
    if (port)
      by_port += " " + as_text(address) + "/" + std::to_string(port) + " " + as_text(to);
    else
      by_address += " " + as_text(address) + " " + as_text(to);
  }
  for (const auto& [from, to] : map.own) by_address += " " + as_text(from) + " " + as_text(to);
  return "remap" + by_port + by_address;
}

}  // namespace

std::string record(uint32_t generation, const addresses::AddressMap& map) {
  if (latest && latest.load()->generation == generation) return "";
  latest = new Move{generation, map, latest};
  addresses::move(map);
  return net_plugin::command(remap_command(map));
}

bool any() { return latest; }

void bring_up_to_date(sockaddr* address) {
  void* bytes = generation_bytes(address);
  if (!bytes) return;
  uint32_t generation = 0;
  memcpy(&generation, bytes, sizeof generation);
  apply_since(generation, latest, address);
}

}  // namespace cwsnap::keep::moves

CW_EXPORT int getsockname(int fd, sockaddr* address, socklen_t* size) noexcept {
  using namespace cwsnap::keep::moves;
  if (!next_getsockname) find_getsockname();
  const socklen_t room = size ? *size : 0;
  const int failed = next_getsockname.load()(fd, address, size);
  const Move* move = latest;
  if (failed || !move || *size > room || !cwsnap::is_nccl_code(__builtin_return_address(0))) return failed;
  if (void* bytes = generation_bytes(address)) memcpy(bytes, &move->generation, sizeof move->generation);
  return 0;
}
