#include "addresses.h"

#include <arpa/inet.h>
#include <dlfcn.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include "keep/moves.h"

namespace cwsnap::addresses {
namespace {

using Endpoint = std::pair<Address, uint16_t>;
using Table = std::map<Endpoint, Address>;  // port 0: any

// Published tables are never changed or freed, so readers need no lock, not even in a forked child.
std::atomic<const Table*> for_bind, for_connect;
std::atomic<const Address*> first_bound;  // by NCCL: its bootstrap address
const Table* after_moves;
const Address* instead;  // of the bootstrap address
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

constexpr size_t kRootOffset = 8;  // in a unique id, after its magic number

Endpoint root_of(const UniqueId& id) { return SocketAddress(id.bytes + kRootOffset, sizeof id - kRootOffset).endpoint(); }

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

void notice(const sockaddr* to, socklen_t size) {
  const Address address = SocketAddress(to, size).endpoint().first;
  if (!address.empty()) first_bound = new Address(address);
}

void publish() {
  if (!instead) return for_bind.store(after_moves);
  auto* table = after_moves ? new Table(*after_moves) : new Table;
  (*table)[{*first_bound, 0}] = *instead;
  for_bind = table;
}

}  // namespace

std::string usual() {
  if (!first_bound) return "";
  const Address* moved = after_moves ? look_up(*after_moves, {*first_bound, 0}) : nullptr;
  const Address& now = moved ? *moved : *first_bound;
  char text[INET6_ADDRSTRLEN];
  return inet_ntop(now.size() == 4 ? AF_INET : AF_INET6, now.data(), text, sizeof text);
}

bool use(const Address& address) {
  if (!address.empty() && (!first_bound || first_bound.load()->size() != address.size())) return false;
  delete std::exchange(instead, address.empty() ? nullptr : new Address(address));
  publish();
  return true;
}

void follow(const AddressMap& moves, sockaddr* address) {
  const size_t size = address->sa_family == AF_INET ? sizeof(sockaddr_in) : sizeof(sockaddr_in6);
  SocketAddress copy(address, size);
  const Endpoint old = copy.endpoint();
  const Address* now = look_up(moves.peers, old);
  if (!now && moves.own.count(old.first)) now = &moves.own.at(old.first);
  if (!now) return;
  now->copy(copy.bytes(), now->size());
  memcpy(address, &copy, size);
}

void arm(const std::vector<Armed>& plan) {
  delete std::exchange(roots, new Table);
  for (const Armed& armed : plan)
    for (const UniqueId& id : armed.ids) roots->emplace(root_of(id), root_of(id).first);
}

void move(const AddressMap& moves) {
  const auto moved = [&](const Address& old) { return moves.own.count(old) ? moves.own.at(old) : old; };
  auto* table = after_moves ? new Table(*after_moves) : new Table;
  for (auto& [first, now] : *table) now = moved(now);
  for (const auto& [old, now] : moves.own) table->emplace(Endpoint{old, 0}, now);
  after_moves = table;
  if (instead) delete std::exchange(instead, new Address(moved(*instead)));
  publish();
  for (auto& [root, now] : *roots) {
    const Address* peer = look_up(moves.peers, {now, root.second});
    now = peer ? *peer : moved(now);
  }
}

void seek_root(const UniqueId* id) {
  const auto root = id ? roots->find(root_of(*id)) : roots->end();
  for_connect = root != roots->end() && root->second != root->first.first ? new Table{*root} : nullptr;
}

UniqueId with_present_root(UniqueId id) {
  SocketAddress root(id.bytes + kRootOffset, sizeof id - kRootOffset);
  const Address& now = roots->at(root.endpoint());
  now.copy(root.bytes(), now.size());
  memcpy(id.bytes + kRootOffset, &root, sizeof root);
  return id;
}

}  // namespace cwsnap::addresses

CW_EXPORT int bind(int fd, const sockaddr* to, socklen_t size) noexcept {
  using namespace cwsnap::addresses;
  void* caller = __builtin_return_address(0);
  if (!first_bound && to && cwsnap::is_nccl_code(caller)) notice(to, size);
  const int result = pass(next_bind, for_bind, caller, fd, to, size), on = 1;
  // UP's connections linger in TIME_WAIT. Unless they inherit this option, they keep a restore off the port.
  if (!result && making_root) setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
  return result;
}

CW_EXPORT int connect(int fd, const sockaddr* to, socklen_t size) {
  using namespace cwsnap::addresses;
  void* caller = __builtin_return_address(0);
  const bool is_ip = to && size >= sizeof(sockaddr_in) && (to->sa_family == AF_INET || to->sa_family == AF_INET6);
  if (!cwsnap::keep::moves::any() || !is_ip || !cwsnap::is_nccl_code(caller))
    return pass(next_connect, for_connect, caller, fd, to, size);
  SocketAddress present(to, size);
  cwsnap::keep::moves::bring_up_to_date(&present.any);
  return pass(next_connect, for_connect, caller, fd, &present.any, std::min<socklen_t>(size, sizeof present));
}
