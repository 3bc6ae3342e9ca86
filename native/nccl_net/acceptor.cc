#include "acceptor.h"

#include <errno.h>
#include <linux/filter.h>
#include <sys/epoll.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <stdexcept>

#include "host.h"
#include "auth.h"
#include "rdma/receive_end.h"

namespace cwsnap {
namespace {

constexpr int64_t kGuestPatience = 5000;
constexpr uint64_t kRefusedDials = 10;  // at a disabled NIC; 50 ms apart
constexpr rlim_t kMaxHandshakes = 4096;

// The descriptors are the job's, and anybody can connect.
size_t max_handshakes() {
  rlimit descriptors{};
  getrlimit(RLIMIT_NOFILE, &descriptors);
  return std::clamp<rlim_t>(descriptors.rlim_cur / 4, 1, kMaxHandshakes);
}

}  // namespace

void Acceptor::open() {
  if (fd_ >= 0) {
    const int none = 0;
    setsockopt(fd_, SOL_SOCKET, SO_DETACH_FILTER, &none, sizeof none);
    return;
  }
  Address any = host_.nics[0].address;
  // The wildcard address of our NICs' family: the NICs may change after a restore.
  std::fill(any.begin() + (SocketAddress(any, 0).family() == AF_INET ? 12 : 0), any.end(), 0);
  SocketAddress address(any, port_);
  fd_ = socket(address.family(), SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
  const int on = 1;
  setsockopt(fd_, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
  if (fd_ < 0 || bind(fd_, address.get(), address.size) || listen(fd_, SOMAXCONN) ||
      getsockname(fd_, reinterpret_cast<sockaddr*>(&address.storage), &address.size)) {
    const std::string why = std::strerror(errno);
    if (fd_ >= 0) ::close(fd_);
    fd_ = -1;
    throw std::runtime_error("can't listen on port " + std::to_string(port_) + ": " + why);
  }
  port_ = ntohs(reinterpret_cast<sockaddr_in*>(&address.storage)->sin_port);  // at the same place for IPv6
  host_.loop.watch(fd_, EPOLLIN, this);
}

void Acceptor::close() {
  handshakes_.clear();
  if (fd_ >= 0) host_.loop.close(fd_);
  fd_ = -1;
}

void Acceptor::rest() {
  sock_filter nothing{BPF_RET | BPF_K, 0, 0, 0};
  const sock_fprog filter{1, &nothing};
  if (setsockopt(fd_, SOL_SOCKET, SO_ATTACH_FILTER, &filter, sizeof filter)) return close();
  ready(0);  // drain the backlog: no connection may remain
  handshakes_.clear();
}

void Acceptor::ready(uint32_t) {
  for (;;) {
    SocketAddress local(Address{}, 0), remote(Address{}, 0);
    const int fd = host_.loop.accept(fd_, SOCK_NONBLOCK, this);
    if (fd < 0) return;
    int nic = -1;
    if (!getsockname(fd, reinterpret_cast<sockaddr*>(&local.storage), &local.size) &&
        !getpeername(fd, reinterpret_cast<sockaddr*>(&remote.storage), &remote.size))
      nic = host_.nic_with(address_of(local.get()));
    if (nic < 0) {  // a NIC that isn't ours to use
      ::close(fd);
      continue;
    }
    // The oldest makes room, so that silent connections can't keep peers out. A peer would dial again.
    if (handshakes_.size() >= max_handshakes()) reject(*handshakes_.front().lane, "");
    // Replies leave through the NIC that the peer connected to, whatever the routes say.
    const std::string& name = host_.nics[nic].name;
    setsockopt(fd, SOL_SOCKET, SO_BINDTODEVICE, name.data(), name.size());
    Handshake handshake{std::make_unique<TcpLane>(host_.loop, host_.settings, 0, this), now_ms(),
                address_of(remote.get()), {}};
    fill_random(handshake.nonce, kNonceBytes);
    handshake.lane->adopt(fd);
    handshake.lane->nic = nic;
    Frame greeting;
    greeting.kind = FrameKind::Greeting;
    greeting.length = kNonceBytes;
    handshake.lane->say(greeting, handshake.nonce);
    handshakes_.push_back(std::move(handshake));
  }
}

std::vector<Acceptor::Handshake>::iterator Acceptor::find(const Lane& lane) {
  return std::find_if(handshakes_.begin(), handshakes_.end(),
                      [&](const Handshake& one) { return one.lane.get() == &lane; });
}

void Acceptor::lost(Lane& lane, Loss) {
  const auto handshake = find(lane);
  if (handshake == handshakes_.end()) return;
  host_.loop.retire(std::move(handshake->lane));
  handshakes_.erase(handshake);
}

void Acceptor::reject(Lane& lane, const std::string& why) {
  if (!why.empty()) warn("refused a connection: " + why);
  lane.drop();
  lost(lane, Loss::Broken);
}

void Acceptor::tick(int64_t now) {
  for (size_t i = handshakes_.size(); i-- > 0;)
    if (now - handshakes_[i].since > kGuestPatience) reject(*handshakes_[i].lane, "");
}

void Acceptor::arrived(Lane& lane, const Frame& frame, const uint8_t* words) {
  const auto handshake = find(lane);
  if (frame.kind != FrameKind::Hello || frame.length != kMostWords || frame.lane >= kMostLanes)
    return reject(lane, "it does not speak our protocol");
  const HandshakeIdentity who{frame.message, frame.offset, frame.total, frame.lane};
  uint8_t proof[kProofBytes];
  prove(host_.settings.key, "hello", who, handshake->nonce, words, proof);
  if (!same(proof, words + kNonceBytes)) return reject(lane, "it does not know the key of this job");

  Receiver* receiver = host_.receiver(who.comm);
  const auto listener = listeners_.find(who.listener);
  if (receiver ? receiver->error() != abi::kSuccess
               : listener == listeners_.end() || host_.has_closed(who.comm)) {
    Frame gone;
    gone.kind = FrameKind::Gone;
    gone.message = host_.had_received(who.comm);
    lane.say(gone);
    return reject(lane, "");
  }
  // A new peer that keeps dialing this NIC seems to have no other.
  if (host_.is_disabled(lane.nic) && !(receiver ? receiver->stranded() : who.generation > kRefusedDials))
    return reject(lane, "");
  const bool first = !receiver;
  if (first) {
    receiver = new Receiver(host_, who.comm, listener->second->device);
    if (host_.rdma) receiver->offload = std::make_unique<rdma::ReceiveEnd>(*host_.rdma, *receiver);
    host_.add(receiver);
  }
  Frame welcome;
  welcome.kind = FrameKind::Welcome;
  welcome.length = kProofBytes;
  prove(host_.settings.key, "welcome", who, handshake->nonce, words, proof);
  lane.say(welcome, proof);
  lane.number = frame.lane;
  lane.generation = who.generation;
  Handshake joining = std::move(*handshake);
  handshakes_.erase(handshake);
  receiver->join(std::move(joining.lane), joining.address, static_cast<uint16_t>(frame.tag));
  if (first) {
    const std::lock_guard lock(listener->second->mutex);
    listener->second->waiting.push_back(receiver);
  }
}

}  // namespace cwsnap
