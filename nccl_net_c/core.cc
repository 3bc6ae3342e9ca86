#include "core.h"

#include <algorithm>
#include <cstring>
#include <mutex>
#include <stdexcept>

#include "host.h"
#include "auth.h"

namespace cwsnap::core {
namespace {

// How to reach a listener: what NCCL carries from `listen` to `connect`.
struct ListenHandle {
  uint32_t magic;
  uint16_t port;
  uint8_t version, count;
  uint64_t listener;
  uint8_t is_ipv6, unused[7];
  uint8_t addresses[96];  // 4 or 16 bytes each
  // The connecting side keeps its state here: it gets the same handle until it is connected.
  Sender* connecting;
};
static_assert(sizeof(ListenHandle) == abi::kHandleBytes);

constexpr uint32_t kMagic = 0x4e535743;  // "CWSN"

std::mutex mutex;
Host* host = nullptr;  // never destroyed at exit: its thread may still run then
int users = 0;

std::vector<Address> addresses(const ListenHandle& handle) {
  std::vector<Address> found(handle.count);
  for (size_t i = 0; i < found.size(); ++i) {
    if (handle.is_ipv6) {
      std::memcpy(found[i].data(), handle.addresses + 16 * i, 16);
    } else {
      sockaddr_in address{};
      address.sin_family = AF_INET;
      std::memcpy(&address.sin_addr, handle.addresses + 4 * i, 4);
      found[i] = address_of(reinterpret_cast<sockaddr*>(&address));
    }
  }
  return found;
}

void close(Comm* comm) {
  // When this returns, no buffer of the communicator is touched any more.
  comm->host.loop.call([comm] {
    comm->host.remove(comm);
    delete comm;
  });
}

}  // namespace

int init(abi::Logger logger) {
  set_logger(logger);
  const std::lock_guard lock(mutex);
  try {
    if (!host) host = new Host;
    ++users;
    return abi::kSuccess;
  } catch (const std::runtime_error& error) {
    warn(std::string(error.what()) +
         ". This job goes on without link failover, unless NCCL_NET=cwsnap forbids that");
    return abi::kSystemError;
  }
}

int finalize() {
  const std::lock_guard lock(mutex);
  if (users == 0 || --users) return abi::kSuccess;
  delete host;
  host = nullptr;
  return abi::kSuccess;
}

int devices(int* count) {
  *count = host ? static_cast<int>(host->shown.size()) : 0;
  return abi::kSuccess;
}

int properties(int device, abi::Properties12* found) {
  if (!host || device < 0 || device >= static_cast<int>(host->shown.size())) return abi::kInvalidArgument;
  const Nic& nic = host->shown[device];
  *found = {};
  found->name = const_cast<char*>(nic.name.c_str());
  found->pciPath = nic.pci_path.empty() ? nullptr : const_cast<char*>(nic.pci_path.c_str());
  found->guid = nic.index;
  found->ptrSupport = abi::kPointerHost;
  found->speed = nic.speed;
  found->maxComms = 65536;
  found->maxRecvs = abi::kMostReceives;
  found->deviceCount = 1;
  found->devices[0] = device;
  found->maxP2pBytes = found->maxCollBytes = abi::kMostBytes;
  found->maxMultiRequestSize = 1;
  found->railId = found->planeId = -1;
  return abi::kSuccess;
}

int listen(int device, void* to, void** listener) {
  if (!host || device < 0 || device >= static_cast<int>(host->shown.size())) return abi::kInvalidArgument;
  auto* made = new Listener;
  fill_random(&made->id, sizeof made->id);
  made->device = device;
  ListenHandle handle{};
  host->loop.call([&] {
    host->acceptor.add(made);
    handle.port = host->acceptor.port();
    const auto& nics = host->nics;
    handle.is_ipv6 = SocketAddress(nics[0].address, 0).family() == AF_INET6;
    const size_t size = handle.is_ipv6 ? 16 : 4;
    handle.count = static_cast<uint8_t>(std::min(nics.size(), sizeof handle.addresses / size));
    for (size_t i = 0; i < handle.count; ++i)
      std::memcpy(handle.addresses + size * i, nics[i].address.data() + 16 - size, size);
  });
  handle.magic = kMagic;
  handle.version = kProtocol;
  handle.listener = made->id;
  std::memcpy(to, &handle, sizeof handle);
  *listener = made;
  return abi::kSuccess;
}

int connect(int device, void* to, void** sender) {
  *sender = nullptr;
  ListenHandle handle;
  std::memcpy(&handle, to, sizeof handle);
  if (!host || device < 0 || device >= static_cast<int>(host->shown.size())) return abi::kInvalidArgument;
  if (handle.magic != kMagic || handle.version != kProtocol || !handle.count) {
    warn("the peer does not use this plugin, or another version of it");
    return abi::kInvalidUsage;
  }
  if (!handle.connecting) {
    uint64_t id;
    fill_random(&id, sizeof id);
    host->loop.call([&] {
      handle.connecting = new Sender(*host, id, device, handle.listener, {handle.port, addresses(handle)});
      host->add(handle.connecting);
    });
  }
  Sender* connecting = handle.connecting;
  // Once connected it is a communicator, even if the peer has closed it since; requests report that. Check in
  // this order, because both may happen in between.
  const int failure = connecting->error();
  const bool established = connecting->established();
  const int error = established ? abi::kSuccess : failure;
  if (error) close(connecting);
  if (error || established) handle.connecting = nullptr;
  std::memcpy(to, &handle, sizeof handle);
  if (established) *sender = connecting;
  return error;
}

int accept(void* from, void** receiver) {
  auto* listener = static_cast<Listener*>(from);
  const std::lock_guard lock(listener->mutex);
  *receiver = nullptr;
  if (listener->waiting.empty()) return abi::kSuccess;
  *receiver = listener->waiting.front();
  listener->waiting.pop_front();
  return abi::kSuccess;
}

int send(void* to, void* data, size_t size, int tag, void** request) {
  auto* sender = static_cast<Sender*>(to);
  *request = nullptr;
  if (size > abi::kMostBytes) return abi::kInvalidArgument;
  Request* made = sender->requests.take(1);
  if (!made) return sender->error();  // no error: called again when others are done
  sender->host.loop.post([=] { sender->send(data, size, tag, made); });
  *request = made;
  return abi::kSuccess;
}

template <typename Size>
int receive(void* from, int count, void** data, const Size* sizes, const int* tags, void** request) {
  auto* receiver = static_cast<Receiver*>(from);
  *request = nullptr;
  if (count < 1 || count > abi::kMostReceives) return abi::kInvalidArgument;
  Request* made = receiver->requests.take(count);
  if (!made) return receiver->error();
  std::vector<Receiver::Buffer> buffers;
  for (int i = 0; i < count; ++i)
    buffers.push_back({static_cast<uint8_t*>(data[i]), static_cast<size_t>(sizes[i]), tags[i], i, made});
  receiver->host.loop.post([receiver, buffers = std::move(buffers)] { receiver->receive(buffers); });
  *request = made;
  return abi::kSuccess;
}

template int receive(void*, int, void**, const int*, const int*, void**);
template int receive(void*, int, void**, const size_t*, const int*, void**);

int test(void* which, int* done, int* sizes) {
  auto* request = static_cast<Request*>(which);
  *done = request->state.load(std::memory_order_acquire) == Request::Done;
  if (!*done) return abi::kSuccess;
  const int result = request->result;
  if (sizes) std::copy_n(request->sizes.begin(), request->count, sizes);
  request->state.store(Request::Free, std::memory_order_release);
  return result;
}

int close_sender(void* sender) {
  if (sender) close(static_cast<Sender*>(sender));
  return abi::kSuccess;
}

int close_receiver(void* receiver) {
  if (receiver) close(static_cast<Receiver*>(receiver));
  return abi::kSuccess;
}

int close_listener(void* which) {
  auto* listener = static_cast<Listener*>(which);
  if (!listener) return abi::kSuccess;
  host->loop.call([=] { host->acceptor.remove(listener); });
  for (Receiver* receiver : listener->waiting) close(receiver);  // nobody will accept them
  delete listener;
  return abi::kSuccess;
}

}  // namespace cwsnap::core
