#include "core.h"

#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <cstring>
#include <mutex>
#include <stdexcept>

#include "host.h"
#include "auth.h"
#include "rdma/receive_end.h"
#include "rdma/send_end.h"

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

constexpr uint32_t kTcpMagic = 0x4e535743, kRdmaMagic = 0x52535743;  // "CWSN", "CWSR"

std::mutex mutex;
Host* host = nullptr;  // never destroyed at exit: its thread may still run then
int users = 0;
bool over_rdma = false;  // as `host` says, in one load

uint32_t magic() { return over_rdma ? kRdmaMagic : kTcpMagic; }

int count_devices() {
  return !host ? 0 : static_cast<int>(over_rdma ? host->rdma->shown.size() : host->shown.size());
}

// NCCL always holds a Comm.
template <typename End>
End& end_of(void* comm) {
  return static_cast<End&>(*static_cast<Comm*>(comm)->offload);
}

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

// NCCL prints a plugin's warnings only with NCCL_DEBUG. One write, so that ranks don't mix their lines.
void warn_always(const std::string& message) {
  dprintf(STDERR_FILENO, "cw-snapshot: WARNING: %s\n", message.c_str());
}

}  // namespace

int init(abi::Logger logger) {
  set_logger(logger);
  const std::lock_guard lock(mutex);
  try {
    if (!host) {
      host = new Host;
      over_rdma = host->settings.rdma;
    }
    ++users;
    return abi::kSuccess;
  } catch (const std::runtime_error& error) {
    if (chosen_automatically) {  // after all ranks have agreed on it, so NCCL may use no other network
      warn_always(std::string("the net plugin can't use RDMA any more: ") + error.what() + ". NCCL WILL FAIL.");
      return abi::kSystemError;
    }
    const bool required = !strcasecmp(text_variable("NCCL_NET").c_str(), "cwsnap");
    warn(std::string(error.what()) +
         (required ? "" : ". This job goes on without link failover, unless NCCL_NET=cwsnap forbids that"));
    if (const std::string asked = text_variable("CWSNAP_NET_TRANSPORT"); !asked.empty() && asked != "tcp")
      warn_always(std::string("the net plugin can't use RDMA: ") + error.what() +
                  (required ? ". NCCL WILL FAIL, as NCCL_NET=cwsnap asks."
                            : ". NCCL GOES ON WITHOUT THE PLUGIN, perhaps over TCP. "
                              "With NCCL_NET=cwsnap it fails instead."));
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

// Carries out a line of the control socket for libcwnccl.so in this process, and waits until that is done.
// Returns 0, or 1 with the plugin's answer in `why`.
extern "C" __attribute__((visibility("default"))) int cw_net_command(const char* line, char* why, size_t size) {
  const std::lock_guard lock(mutex);
  if (!host) return 0;
  std::string answer;
  host->loop.call([&] { answer = host->answer(line); });
  for (bool draining = answer.empty(); draining; usleep(200))
    host->loop.call([&] { draining = !host->at_rest() && !host->at_work(); });
  snprintf(why, size, "%s", answer.c_str());
  return answer.rfind("{\"error\"", 0) == 0;
}

int devices(int* count) {
  *count = count_devices();
  return abi::kSuccess;
}

int properties(int device, abi::Properties12* found) {
  if (device < 0 || device >= count_devices()) return abi::kInvalidArgument;
  const auto text = [](const std::string& one) { return one.empty() ? nullptr : const_cast<char*>(one.c_str()); };
  *found = {};
  found->ptrSupport = abi::kPointerHost;
  found->railId = found->planeId = -1;
  if (over_rdma) {
    const rdma::Port& port = host->rdma->ports[host->rdma->shown[device]];
    found->name = text(port.device);
    found->pciPath = text(port.card_path);
    found->guid = port.guid;
    found->ptrSupport |= (port.peer_memory ? abi::kPointerGpu : 0) | (port.dmabuf ? abi::kPointerDmabuf : 0);
    found->speed = port.speed;
    found->port = port.number_on_card;
    found->railId = port.labels.rail;
    found->planeId = port.labels.plane;
    found->maxComms = port.most_queue_pairs;
  } else {
    const Nic& nic = host->shown[device];
    found->name = text(nic.name);
    found->pciPath = text(nic.pci_path);
    found->guid = nic.index;
    found->speed = nic.speed;
    found->maxComms = 65536;
  }
  found->maxRecvs = abi::kMostReceives;
  found->deviceCount = 1;
  found->devices[0] = device;
  found->maxP2pBytes = found->maxCollBytes = abi::kMostBytes;
  found->maxMultiRequestSize = 1;
  return abi::kSuccess;
}

int listen(int device, void* to, void** listener) {
  if (device < 0 || device >= count_devices()) return abi::kInvalidArgument;
  auto* made = new Listener;
  fill_random(&made->id, sizeof made->id);
  made->device = device;
  ListenHandle handle{};
  host->loop.call([&] {
    host->read_marks();
    host->acceptor.add(made);
    handle.port = host->acceptor.port();
    const auto& nics = host->nics;
    handle.is_ipv6 = SocketAddress(nics[0].address, 0).family() == AF_INET6;
    const size_t size = handle.is_ipv6 ? 16 : 4;
    handle.count = static_cast<uint8_t>(std::min(nics.size(), sizeof handle.addresses / size));
    for (size_t i = 0; i < handle.count; ++i)
      std::memcpy(handle.addresses + size * i, nics[i].address.data() + 16 - size, size);
  });
  handle.magic = magic();
  handle.version = kProtocol;
  handle.listener = made->id;
  std::memcpy(to, &handle, sizeof handle);
  *listener = made;
  return abi::kSuccess;
}

int connect(int device, int traffic_class, void* to, void** sender) {
  *sender = nullptr;
  ListenHandle handle;
  std::memcpy(&handle, to, sizeof handle);
  if (device < 0 || device >= count_devices()) return abi::kInvalidArgument;
  if (handle.magic != magic() || handle.version != kProtocol || !handle.count) {
    const std::string why = handle.magic != (over_rdma ? kTcpMagic : kRdmaMagic)
                                ? "the peer does not use this plugin, or another version of it"
                                : std::string("this rank uses ") +
                                      (over_rdma ? "RDMA and a peer TCP" : "TCP and a peer RDMA") +
                                      ": give all ranks the same CWSNAP_NET_TRANSPORT";
    warn(why);
    if (static std::atomic<bool> told; !told.exchange(true)) warn_always("the net plugin can't connect: " + why);
    return abi::kInvalidUsage;
  }
  if (!handle.connecting) {
    uint64_t id;
    fill_random(&id, sizeof id);
    host->loop.call([&] {
      host->read_marks();
      handle.connecting = new Sender(*host, id, device, handle.listener, {handle.port, addresses(handle)});
      if (over_rdma)
        handle.connecting->offload = std::make_unique<rdma::SendEnd>(*host->rdma, *handle.connecting, traffic_class);
      host->add(handle.connecting);
    });
  }
  Sender* connecting = handle.connecting;
  // Once connected it is a communicator, even if the peer has closed it since; requests report that. Check in
  // this order, because both may happen in between.
  const int failure = over_rdma ? end_of<rdma::SendEnd>(connecting).error() : connecting->error();
  const bool established = over_rdma ? end_of<rdma::SendEnd>(connecting).connected() : connecting->established();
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

// TCP needs no registration, and carries host memory only: NCCL copies from and to GPUs itself.
int register_memory(void* comm, void* data, size_t size, int type, uint64_t offset, int dmabuf, void** memory) {
  *memory = nullptr;
  if (!over_rdma) return type == abi::kPointerHost && dmabuf < 0 ? abi::kSuccess : abi::kInvalidUsage;
  if (dmabuf >= 0 && !verbs::library().reg_dmabuf_mr) return abi::kInvalidUsage;
  const auto kind = type == abi::kPointerHost ? rdma::Memory::kHost : rdma::Memory::kGpu;
  return end_of<rdma::Connection>(comm).register_memory(data, size, kind, dmabuf, offset, memory);
}

int deregister_memory(void*, void* memory) {
  if (memory) host->rdma->registry.remove(static_cast<rdma::Memory*>(memory));
  return abi::kSuccess;
}

int send(void* to, void* data, size_t size, int tag, void* memory, void** request) {
  if (over_rdma) return end_of<rdma::SendEnd>(to).send(data, size, tag, static_cast<rdma::Memory*>(memory), request);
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
int receive(void* from, int count, void** data, const Size* sizes, const int* tags, void** memories,
            void** request) {
  if (over_rdma) return end_of<rdma::ReceiveEnd>(from).receive(count, data, sizes, tags, memories, request);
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

template int receive(void*, int, void**, const int*, const int*, void**, void**);
template int receive(void*, int, void**, const size_t*, const int*, void**, void**);

// Called after receives into GPU memory only.
int flush(void* receiver, int count, void** data, int* sizes, void** memories, void** request) {
  if (!over_rdma) return abi::kInternalError;
  return end_of<rdma::ReceiveEnd>(receiver).flush(count, data, sizes, memories, request);
}

int test(void* which, int* done, int* sizes) {
  if (over_rdma) {
    auto& pending = *static_cast<rdma::Pending*>(which);
    if (pending.kind == rdma::Pending::kSend)
      return static_cast<rdma::SendEnd*>(pending.owner)->test(pending, done, sizes);
    auto* end = static_cast<rdma::ReceiveEnd*>(pending.owner);
    return pending.kind == rdma::Pending::kReceive ? end->test(pending, done, sizes) : end->test_flush(pending, done);
  }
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
