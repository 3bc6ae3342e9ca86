#include "addresses.h"

#include <dlfcn.h>
#include <netinet/in.h>
#include <sys/socket.h>

namespace cwsnap::addresses {
namespace {

using Endpoint = std::pair<Address, uint16_t>;
using Table = std::map<Endpoint, Address>;  // port 0: any

// Published tables are never changed or freed, so readers need no lock, not even in a forked child.
std::atomic<const Table*> for_bind, for_connect;
Table* roots;
std::atomic<void*> next_bind, next_connect;

union SocketAddress {
  sockaddr_in6 v6;
  sockaddr_in v4;
  sockaddr any;

  SocketAddress(const void* given, size_t size) : v6{} { memcpy(&v6, given, std::min(size, sizeof v6)); }

  char* bytes() {
    return any.sa_family == AF_INET ? reinterpret_cast<char*>(&v4.sin_addr)
                                    : reinterpret_cast<char*>(&v6.sin6_addr);
  }

  Endpoint endpoint() {
    const size_t size = any.sa_family == AF_INET ? 4 : any.sa_family == AF_INET6 ? 16 : 0;
    return {Address(bytes(), size), ntohs(v4.sin_port)};
  }
};

Endpoint root_of(const UniqueId& id) { return SocketAddress(id.bytes + 8, sizeof id - 8).endpoint(); }

const Address* look_up(const Table& table, const Endpoint& endpoint) {
  auto found = table.find(endpoint);
  if (found == table.end()) found = table.find({endpoint.first, 0});
  return found == table.end() ? nullptr : &found->second;
}

// Early, because bind and connect may be called where dlsym may not: in a signal handler.
__attribute__((constructor)) void find_next() {
  next_bind = dlsym(RTLD_NEXT, "bind");
  next_connect = dlsym(RTLD_NEXT, "connect");
}

int pass(std::atomic<void*>& next, const Table* table, void* caller, int fd, const sockaddr* to,
         socklen_t size) {
  if (!next) find_next();
  const auto function = reinterpret_cast<int (*)(int, const sockaddr*, socklen_t)>(next.load());
  if (!table || !is_nccl_code(caller) || !to) return function(fd, to, size);
  SocketAddress copy(to, size);
  const Address* now = look_up(*table, copy.endpoint());
  if (!now) return function(fd, to, size);
  now->copy(copy.bytes(), now->size());
  return function(fd, &copy.any, std::min<socklen_t>(size, sizeof copy));
}

}  // namespace

void arm(const std::vector<Armed>& plan) {
  delete std::exchange(roots, new Table);
  for (const Armed& armed : plan) roots->emplace(root_of(armed.id), root_of(armed.id).first);
}

void move(const Moves& moves) {
  const auto moved = [&](const Address& old) { return moves.own.count(old) ? moves.own.at(old) : old; };
  auto* table = for_bind ? new Table(*for_bind) : new Table;
  for (auto& [first, now] : *table) now = moved(now);
  for (const auto& [old, now] : moves.own) table->emplace(Endpoint{old, 0}, now);
  for_bind = table;
  for (auto& [root, now] : *roots) {
    const Address* peer = look_up(moves.peers, {now, root.second});
    now = peer ? *peer : moved(now);
  }
}

void seek_root(const UniqueId* id) {
  const auto root = id ? roots->find(root_of(*id)) : roots->end();
  for_connect = root != roots->end() && root->second != root->first.first ? new Table{*root} : nullptr;
}

}  // namespace cwsnap::addresses

CW_EXPORT int bind(int fd, const sockaddr* to, socklen_t size) noexcept {
  using namespace cwsnap::addresses;
  const int result = pass(next_bind, for_bind, __builtin_return_address(0), fd, to, size), on = 1;
  // UP's connections linger in TIME_WAIT. Unless they inherit this option, they keep a restore off the port.
  if (!result && making_root) setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
  return result;
}

CW_EXPORT int connect(int fd, const sockaddr* to, socklen_t size) {
  using namespace cwsnap::addresses;
  return pass(next_connect, for_connect, __builtin_return_address(0), fd, to, size);
}
