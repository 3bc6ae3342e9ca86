#include "tcp_lane.h"

#include <errno.h>
#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <cstring>

namespace cwsnap {
namespace {

// A sink for duplicate payload, and filler to send in place of a reused buffer. Only the loop's thread
// touches them.
uint8_t nowhere[kMostChunk];
uint8_t nothing[kMostChunk];

constexpr int64_t kAnswerPause = 500;
// Bytes read from one lane before the others get a turn. Reading in arrival order lets one message complete,
// and the next begin, while others arrive.
constexpr size_t kFairShare = 128 << 10;

}  // namespace

void TcpLane::prepare(int fd) {
  reset();
  fd_ = fd;
  const int on = 1;
  setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
  if (!settings_.congestion.empty())
    setsockopt(fd, IPPROTO_TCP, TCP_CONGESTION, settings_.congestion.data(), settings_.congestion.size());
}

void TcpLane::reset() {
  connecting_ = wants_write_ = in_frame_ = unsure_ = open = false;
  in_size_ = got_ = skip_ = out_done_ = body_left_ = padding_left_ = 0;
  silences_ = 0;
  out_.clear();
  later_.clear();
  body_ = nullptr;
  last_sent_ = now_ms();
}

void TcpLane::adopt(int fd) {
  prepare(fd);
  loop_.watch(fd, EPOLLIN, this);
}

void TcpLane::dial(const Nic& from, int with, const Address& to, uint16_t port) {
  nic = with;
  const SocketAddress local(from.address, 0), remote(to, port);
  const int fd = socket(remote.family(), SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
  if (fd < 0) return;
  prepare(fd);
  const int on = 1;
  setsockopt(fd, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, &on, sizeof on);
  // Without permission for this, the source address and the routes decide.
  setsockopt(fd, SOL_SOCKET, SO_BINDTODEVICE, from.name.data(), from.name.size());
  connecting_ = wants_write_ = true;
  loop_.watch(fd, EPOLLIN | EPOLLOUT, this);
  if (bind(fd, local.get(), local.size) || (connect(fd, remote.get(), remote.size) && errno != EINPROGRESS))
    drop();  // the user dials again when it is time
}

void TcpLane::drop() {
  open = false;
  if (reading_) flush();  // the last answer may say why
  if (fd_ >= 0) loop_.close(fd_);
  fd_ = -1;
  body_ = nullptr;
  body_left_ = 0;
}

void TcpLane::end(Loss loss) {
  if (!alive()) return;
  drop();
  user->lost(*this, loss);
}

void TcpLane::ready(uint32_t events) {
  if (!alive()) return;  // dropped in the same round
  if (connecting_) {
    int error = 0;
    socklen_t size = sizeof error;
    getsockopt(fd_, SOL_SOCKET, SO_ERROR, &error, &size);
    if (error) return end(error == ECONNREFUSED || error == ECONNRESET ? Loss::Refused : Loss::Silent);
    if (!(events & EPOLLOUT)) return;
    connecting_ = false;
    user->connected(*this);
  }
  if (events & (EPOLLIN | EPOLLERR | EPOLLHUP)) {
    reading_ = true;
    const bool goes_on = read();
    reading_ = false;
    if (!goes_on) return;
  }
  flush();
}

uint8_t* TcpLane::target() {
  if (frame_.kind != FrameKind::Data) return words_ + got_;
  uint8_t* place = user->place(*this, frame_, got_);
  return place ? place : nowhere;
}

// False when the lane has closed.
bool TcpLane::read() {
  for (size_t total = 0; total < kFairShare;) {
    iovec parts[2];
    int count = 0;
    const size_t wanted = in_frame_ ? frame_.length - got_ : 0;
    if (wanted) parts[count++] = {target(), wanted};
    if (!alive()) return false;
    // After a long payload only the next header: another one may follow, and should go straight to its place.
    const size_t header = sizeof frame_ + (wanted ? padding(frame_.length) : skip_);
    const size_t more = (frame_.length > in_.size() ? header : in_.size()) - in_size_;
    parts[count++] = {in_.data() + in_size_, more};
    const size_t room = wanted + more;
    const ssize_t size = readv(fd_, parts, count);
    if (size < 0 && errno == EINTR) continue;
    if (size < 0 && errno == EAGAIN) return true;
    if (size <= 0) {
      const bool answered = size == 0 || errno == ECONNRESET || errno == EPIPE;
      end(answered ? Loss::Refused : Loss::Silent);
      return false;
    }
    total += size;
    const size_t payload = std::min<size_t>(size, wanted);
    got_ += payload;
    in_size_ += size - payload;
    if (!consume()) return false;
    if (static_cast<size_t>(size) < room) return true;
  }
  return true;
}

// Handle every frame that is complete. False when the lane has closed.
bool TcpLane::consume() {
  size_t used = 0;
  for (;;) {
    if (!in_frame_) {
      const size_t skipped = std::min(skip_, in_size_ - used);
      used += skipped;
      skip_ -= skipped;
      if (in_size_ - used < sizeof frame_) break;
      std::memcpy(&frame_, in_.data() + used, sizeof frame_);
      used += sizeof frame_;
      if (frame_.version != kProtocol || frame_.length > most_payload(frame_.kind)) {
        end(Loss::Broken);
        return false;
      }
      in_frame_ = true;
      got_ = 0;
    }
    const size_t take = std::min(frame_.length - got_, in_size_ - used);
    if (take) {
      uint8_t* place = target();
      if (!alive()) return false;
      std::memcpy(place, in_.data() + used, take);
      used += take;
      got_ += take;
    }
    if (got_ < frame_.length) break;
    in_frame_ = false;
    skip_ = padding(frame_.length);
    user->arrived(*this, frame_, words_);
    if (!alive()) return false;
  }
  std::memmove(in_.data(), in_.data() + used, in_size_ - used);
  in_size_ -= used;
  return true;
}

void TcpLane::say(const Frame& frame, const uint8_t* words) {
  if (!alive()) return;
  const auto* bytes = reinterpret_cast<const uint8_t*>(&frame);
  later_.insert(later_.end(), bytes, bytes + sizeof frame);
  if (frame.length) later_.insert(later_.end(), words, words + frame.length);
  later_.resize(later_.size() + padding(frame.length));
  if (!reading_) flush();  // else all answers at once
}

void TcpLane::flush() {
  if (!alive() || connecting_) return;
  for (;;) {
    if (out_done_ == out_.size() && !body_left_ && !padding_left_) {
      out_.swap(later_);
      later_.clear();
      out_done_ = 0;
      OutgoingFrame load;
      if (open && user->next(*this, load)) {
        const auto* bytes = reinterpret_cast<const uint8_t*>(&load.frame);
        out_.insert(out_.end(), bytes, bytes + sizeof load.frame);
        body_ = load.body;
        body_left_ = load.frame.length;
        padding_left_ = padding(body_left_);
        body_message_ = load.frame.message;
      }
      if (out_.empty()) return want_write(false);
    }
    iovec parts[] = {{out_.data() + out_done_, out_.size() - out_done_},
                     {const_cast<uint8_t*>(body_), body_left_},
                     {nothing, padding_left_}};
    msghdr message{};
    message.msg_iov = parts;
    message.msg_iovlen = padding_left_ ? 3 : body_left_ ? 2 : 1;
    const ssize_t size = sendmsg(fd_, &message, MSG_NOSIGNAL | MSG_DONTWAIT);
    if (size < 0 && errno == EINTR) continue;
    if (size < 0) return want_write(errno == EAGAIN);  // other errors come as an event
    unsure_ = true;
    last_sent_ = now_ms();
    const size_t head = std::min<size_t>(size, out_.size() - out_done_);
    out_done_ += head;
    const size_t body = std::min<size_t>(size - head, body_left_);
    body_ += body;
    body_left_ -= body;
    padding_left_ -= size - head - body;
  }
}

void TcpLane::want_write(bool wanted) {
  if (wanted == wants_write_) return;
  wants_write_ = wanted;
  loop_.change(fd_, wanted ? EPOLLIN | EPOLLOUT : EPOLLIN, this);
}

void TcpLane::forget(uint64_t message) {
  // The peer has all of it and throws the rest of this copy away.
  if (body_left_ && body_message_ == message) body_ = nothing;
}

bool TcpLane::silent(int64_t limit_ms) {
  if (!alive() || !unsure_) return false;
  tcp_info facts{};
  socklen_t size = sizeof facts;
  if (getsockopt(fd_, IPPROTO_TCP, TCP_INFO, &facts, &size)) return false;
  unsure_ = facts.tcpi_unacked || facts.tcpi_notsent_bytes;
  // A paused peer's kernel still answers zero-window probes, and each retransmission of data it had no room
  // for, but only once per 500 ms (net.ipv4.tcp_invalid_ratelimit). With an open window every retransmission
  // counts, even a tail loss probe long before the first 200 ms timeout.
  const int64_t heard = facts.tcpi_last_ack_recv, sent = facts.tcpi_last_data_sent;  // ms ago
  const bool repeated = facts.tcpi_unacked && (facts.tcpi_retransmits || facts.tcpi_retrans);
  const bool open_window = facts.tcpi_snd_wnd >= facts.tcpi_snd_mss;
  const bool unanswered = repeated && heard > sent + (open_window ? 0 : kAnswerPause);
  const bool quiet = (unanswered || facts.tcpi_probes >= 2) && heard >= limit_ms;
  silences_ = quiet ? silences_ + 1 : 0;
  return silences_ >= 2;  // a reply may still be in flight
}

uint32_t TcpLane::rtt_us() const {
  tcp_info facts{};
  socklen_t size = sizeof facts;
  return alive() && !getsockopt(fd_, IPPROTO_TCP, TCP_INFO, &facts, &size) ? facts.tcpi_rtt : 0;
}

}  // namespace cwsnap
