#include "sender.h"

#include <algorithm>

#include "host.h"
#include "auth.h"

namespace cwsnap {
namespace {

constexpr int64_t kLate = 100'000;  // us until an idle lane repeats what another one has not delivered
constexpr int64_t kSlow = 100'000, kFast = 50'000;  // us for a chunk: its lane carries fewer, or two, at a time
constexpr int64_t kForget = 1 << 14;                // chunks after which the shortest time counts less
constexpr size_t kMostEager = 1 << 20;              // bytes that may wait at the peer for a buffer
constexpr int64_t kFirstPatience = 300, kMostPatience = 600, kGreetingPatience = 2000;
constexpr int64_t kWelcomePatience = 1000;
constexpr int64_t kLeastPause = 50, kMostPause = 300;  // ms between two dials

}  // namespace

Sender::Sender(Host& host, uint64_t id, int device, uint64_t listener, Remote remote)
    : Comm(host, id, device, std::move(remote)), listener_(listener) {
  const size_t count = std::max(host.nics.size(), remote_.addresses.size()) * host.settings.lanes_per_nic;
  paths_.resize(std::min<size_t>(count, kMostLanes));
  traffic_.resize(paths_.size());
  for (size_t i = 0; i < paths_.size(); ++i) {
    paths_[i].lane = std::make_unique<TcpLane>(host.loop, host.settings, i, this);
    dial(i);
  }
}

// -- Connections ------------------------------------------------------------------------------------

void Sender::dial(size_t number) {
  Traffic& traffic = traffic_[number];
  Lane& lane = *paths_[number].lane;
  const int nic = static_cast<int>(number % host.nics.size());
  const int64_t now = now_ms();
  traffic.dialled = now;
  if (host.is_disabled(nic) && !stranded()) {
    lane.nic = nic;
    return postpone(traffic);
  }
  traffic.patience = std::min(kFirstPatience << std::min(traffic.failures, 4), kMostPatience);
  // A quiesced peer drops our SYN, and the job stands until we dial again. That adds at most an eighth to the wait.
  if (awaits_peer() && woke_at_) traffic.patience = std::clamp((now - woke_at_) / 8, kLeastPause, kMostPatience);
  traffic.window = host.settings.chunk;
  traffic.least_took = 0;
  ++lane.generation;
  lane.dial(host.nics[nic], nic, remote_.addresses[number % remote_.addresses.size()], remote_.port);
  if (!lane.alive()) postpone(traffic);
}

void Sender::wake() {
  Comm::wake();
  woke_at_ = now_ms();
  for (Traffic& traffic : traffic_) traffic.dial_at = traffic.failures = 0;
}

void Sender::postpone(Traffic& traffic) {
  traffic.dial_at = now_ms() + std::min(kLeastPause << std::min(traffic.failures++, 4), kMostPause);
}

void Sender::connected(Lane& lane) {
  // Now the peer's process has to greet us; a paused one does so later.
  traffic_[lane.number].patience = kGreetingPatience;
}

void Sender::on_lost(Lane& lane) {
  Traffic& traffic = traffic_[lane.number];
  const int64_t now = now_ms();
  if (traffic.opened_at && now - traffic.opened_at > kProven) traffic.failures = 0;
  traffic.opened_at = 0;
  postpone(traffic);
  for (auto flight = traffic.flights.rbegin(); flight != traffic.flights.rend(); ++flight)
    if (missing(flight->piece)) queue_.push_front(flight->piece);
  traffic.flights.clear();
  traffic.under_way = 0;
  // An offer, or the answer to it, may have been lost with the lane.
  if (flow_ == Flow::Resting) return;
  for (const OutgoingMessage& message : messages_)
    if (!message.eager && !message.granted) offer(message);
  pull_all();
}

void Sender::on_nic_usable(int nic) {
  for (size_t i = 0; i < paths_.size(); ++i)
    if (static_cast<int>(i % host.nics.size()) == nic && !paths_[i].lane->open) {
      paths_[i].lane->drop();
      traffic_[i].failures = 0;
      dial(i);
    }
}

void Sender::on_tick(int64_t now) {
  if (gone_at_ && !established() && now - gone_at_ > kWelcomePatience) return fail(abi::kRemoteError);
  for (size_t i = 0; i < paths_.size(); ++i) {
    Lane& lane = *paths_[i].lane;
    Traffic& traffic = traffic_[i];
    if (lane.open) continue;
    if (lane.alive()) {
      if (now - traffic.dialled > traffic.patience) {
        lane.drop();
        postpone(traffic);
      }
    } else if (now >= traffic.dial_at || (!any_open() && now - traffic.dialled >= kLeastPause)) {
      dial(i);
    }
  }
  pull_all();
}

// -- Messages ---------------------------------------------------------------------------------------

void Sender::send(const void* data, size_t size, int tag, Request* request) {
  if (error()) return requests.fail(error());
  // Equal chunks: a small remainder would cost as much as a whole one.
  const size_t least = std::max<size_t>(1, (size + host.settings.chunk - 1) / host.settings.chunk);
  const size_t share = (size + least - 1) / least;
  const size_t chunk = std::max(sizeof(Frame), share + padding(share));
  const size_t count = std::max<size_t>(1, (size + chunk - 1) / chunk);
  const bool eager = size <= host.settings.eager && eager_bytes_ + size <= kMostEager;
  messages_.push_back({next_message_++, tag, static_cast<const uint8_t*>(data), size, chunk, request, eager,
                       eager, std::vector<bool>(count), count});
  const OutgoingMessage& message = messages_.back();
  if (eager) {
    eager_bytes_ += size;
    queue_.push_back({message.number, 0});
    pull_all();
  } else {
    offer(message);
  }
}

void Sender::offer(const OutgoingMessage& message) {
  Frame frame;
  frame.kind = FrameKind::Offer;
  frame.message = message.number;
  frame.total = message.size;
  frame.tag = message.tag;
  frame.chunk = message.chunk;
  if (Lane* lane = any_open()) lane->say(frame);  // else when a lane opens
}

Sender::OutgoingMessage* Sender::find(uint64_t number) {
  if (messages_.empty() || number < messages_.front().number || number >= next_message_) return nullptr;
  OutgoingMessage& message = messages_[number - messages_.front().number];
  return message.left ? &message : nullptr;
}

bool Sender::missing(const Piece& piece) {
  const OutgoingMessage* message = find(piece.message);
  return message && !message->has[piece.offset / message->chunk];
}

void Sender::granted(uint64_t number) {
  OutgoingMessage* message = find(number);
  if (!message || message->granted) return;
  message->granted = true;
  for (size_t i = 0; i < message->has.size(); ++i) queue_.push_back({number, i * message->chunk});
  pull_all();
}

void Sender::acknowledged(const Frame& frame) {
  const Piece piece{frame.message, frame.offset};
  if (frame.lane < traffic_.size()) {
    Traffic& traffic = traffic_[frame.lane];
    const auto flight = std::find_if(traffic.flights.begin(), traffic.flights.end(),
                                     [&](const ChunkInFlight& one) { return one.piece == piece; });
    if (flight != traffic.flights.end()) {
      if (flight->bytes) {
        const int64_t now = now_us();
        adapt(traffic, flight->bytes, now - flight->since);
        paths_[frame.lane].waits.add(flight->since, now, flight->bytes);
      }
      traffic.under_way -= flight->bytes;
      traffic.flights.erase(flight);
    }
  }
  OutgoingMessage* message = find(piece.message);
  if (message && (piece.offset < message->size || !piece.offset) && missing(piece)) {
    message->has[piece.offset / message->chunk] = true;
    paths_[frame.lane % paths_.size()].bytes += std::min(message->chunk, message->size - piece.offset);
    if (!--message->left) complete(*message);
  }
  pull_all();
}

// Grow a lane's window only while that slows no chunk. Any excess would wait in the kernel's buffers and fall
// out of the CPU caches before it is read.
void Sender::adapt(Traffic& traffic, size_t bytes, int64_t took) const {
  const size_t chunk = host.settings.chunk, few = 2 * chunk;
  if (took > kSlow) {
    traffic.window = std::max(traffic.window / 2, chunk);
  } else if (traffic.window < few) {
    if (took < kFast) traffic.window = std::min(few, host.settings.window);
  } else if (2 * bytes > chunk) {
    took = took * static_cast<int64_t>(chunk) / static_cast<int64_t>(bytes);
    int64_t& least = traffic.least_took;
    least = least ? std::min(least + least / kForget + 1, took) : took;
    if (took < least + least / 2)
      traffic.window = std::min(traffic.window + chunk, host.settings.window);
    else if (took > 2 * least)
      traffic.window = std::max(traffic.window - chunk, few);
  }
}

void Sender::complete(OutgoingMessage& message) {
  message.left = 0;
  for (Path& path : paths_) path.lane->forget(message.number);
  if (message.eager) eager_bytes_ -= message.size;
  message.request->sizes[0] = static_cast<int>(message.size);
  message.request->finish(abi::kSuccess);
  while (!messages_.empty() && !messages_.front().left) messages_.pop_front();
}

void Sender::peer_has(uint64_t below) {
  if (offload) offload->peer_has(below);
  while (!messages_.empty() && messages_.front().number < below) complete(messages_.front());
}

// Round-robin, one chunk each, so that even a single message uses all lanes. The starting lane rotates
// whenever something is sent.
void Sender::pull_all() {
  bool carried = false;
  do {
    taken_ = 0;
    for (size_t i = 0; i < paths_.size(); ++i) {
      const size_t number = (first_ + i) % paths_.size();
      turn_ = 1;
      if (paths_[number].lane->open) paths_[number].lane->pull();
    }
    turn_ = kNoTurns;
    carried |= taken_ != 0;
  } while (taken_ && !queue_.empty());
  first_ += carried;
}

bool Sender::drained() const {
  if (offload) return offload->drain();
  return std::all_of(traffic_.begin(), traffic_.end(), [](const Traffic& one) { return !one.under_way; });
}

bool Sender::stands_by(const Lane& lane) const {
  if (!host.settings.primary_only || lane.nic == device) return false;
  return std::any_of(paths_.begin(), paths_.end(),
                     [&](const Path& path) { return path.lane->open && path.lane->nic == device; });
}

// Resend what another lane should have delivered by now: a slow link must not hold up a message.
bool Sender::steal(size_t thief, Piece& piece) {
  ChunkInFlight* oldest = nullptr;
  for (size_t i = 0; i < traffic_.size(); ++i)
    for (ChunkInFlight& flight : traffic_[i].flights)
      if (i != thief && !flight.twin && (!oldest || flight.since < oldest->since) && missing(flight.piece))
        oldest = &flight;
  if (!oldest || now_us() - oldest->since < kLate) return false;
  oldest->twin = true;
  piece = oldest->piece;
  return true;
}

bool Sender::next(Lane& lane, OutgoingFrame& load) {
  Traffic& traffic = traffic_[lane.number];
  if (!turn_ || flow_ != Flow::On ||
      (traffic.under_way && traffic.under_way + host.settings.chunk > traffic.window) || stands_by(lane))
    return false;
  while (!queue_.empty() && !missing(queue_.front())) queue_.pop_front();
  Piece piece;
  bool twin = false;
  if (!queue_.empty()) {
    piece = queue_.front();
    queue_.pop_front();
  } else if (!traffic.under_way && steal(lane.number, piece)) {
    twin = true;
  } else {
    return false;
  }
  const OutgoingMessage& message = *find(piece.message);
  load.frame.kind = FrameKind::Data;
  load.frame.lane = lane.number;
  load.frame.eager = message.eager;
  load.frame.length = std::min(message.chunk, message.size - piece.offset);
  load.frame.message = message.number;
  load.frame.offset = piece.offset;
  load.frame.total = message.size;
  load.frame.tag = message.tag;
  load.frame.chunk = message.chunk;
  load.body = message.data + piece.offset;
  // A small message may wait at the peer for its buffer: it must not block others.
  const size_t counted = message.eager ? 0 : load.frame.length;
  ++taken_;
  if (turn_ != kNoTurns) --turn_;
  traffic.flights.push_back({piece, counted, now_us(), twin});
  traffic.under_way += counted;
  return true;
}

void Sender::arrived(Lane& lane, const Frame& frame, const uint8_t* words) {
  if (common(lane, frame, words)) return;
  Traffic& traffic = traffic_[lane.number];
  switch (frame.kind) {
    case FrameKind::Greeting: {
      if (frame.length != kNonceBytes) break;
      uint8_t answer[kMostWords];
      fill_random(answer, kNonceBytes);
      const HandshakeIdentity who{id, listener_, lane.generation, lane.number};
      prove(host.settings.key, "hello", who, words, answer, answer + kNonceBytes);
      prove(host.settings.key, "welcome", who, words, answer, traffic.expected);
      Frame hello;
      hello.kind = FrameKind::Hello;
      hello.lane = lane.number;
      hello.length = sizeof answer;
      hello.message = id;
      hello.offset = listener_;
      hello.total = lane.generation;
      hello.tag = host.acceptor.port();
      return lane.say(hello, answer);
    }
    case FrameKind::Welcome:
      if (frame.length != kProofBytes || !same(words, traffic.expected)) break;
      traffic.opened_at = now_ms();
      opened(lane);
      for (const OutgoingMessage& message : messages_)
        if (!message.eager && !message.granted) offer(message);
      return pull_all();
    case FrameKind::Gone:
      peer_has(frame.message);
      if (established()) return fail(abi::kRemoteError);
      // The peer may have accepted us over another lane, and closed already: its welcome is on the way.
      if (!gone_at_) gone_at_ = now_ms();
      lane.drop();
      return postpone(traffic);
    case FrameKind::Grant:
      return granted(frame.message);
    case FrameKind::Ack:
      return acknowledged(frame);
    default:
      break;
  }
  lane.drop();
  lost(lane, Loss::Broken);
}

}  // namespace cwsnap
