#include "receiver.h"

#include <algorithm>
#include <cstring>

#include "host.h"

namespace cwsnap {
namespace {

constexpr int64_t kAskEach = 500;  // ms

bool sound(const Frame& frame) {
  if (frame.total > abi::kMostBytes || !frame.chunk || frame.chunk > kMostChunk) return false;
  if (frame.kind == FrameKind::Offer) return true;
  return frame.kind == FrameKind::Data && frame.offset % frame.chunk == 0 &&
         (frame.offset < frame.total || !frame.offset) &&
         frame.length == std::min<uint64_t>(frame.chunk, frame.total - frame.offset) &&
         (!frame.eager || frame.total <= frame.chunk);
}

}  // namespace

void Receiver::join(std::unique_ptr<Lane> lane, const Address& address, uint16_t port) {
  remote_.addresses[lane->number] = address;
  remote_.port = port;
  Path& path = paths_[lane->number];
  if (path.lane) {
    path.lane->drop();  // the peer has abandoned it
    host.loop.retire(std::move(path.lane));
  }
  lane->user = this;
  path.lane = std::move(lane);
  opened(*path.lane);
}

// No lane is open: the peer either exited or stopped trusting the link. Redialing is the peer's job, but we
// probe its listener. On silence, which may be a paused process, we wait.
void Receiver::on_tick(int64_t now) {
  if (any_open() || !remote_.port || now - asked_at_ < kAskEach) return;
  // Retry where we were refused: it may be the only live link, and each refusal counts.
  const bool answered = refused_at_ >= asked_at_ && paths_[asked_].lane;
  asked_at_ = now;
  if (Lane* lane = paths_[asked_].lane.get()) lane->drop();
  if (!answered) {
    do asked_ = (asked_ + 1) % paths_.size();
    while (!paths_[asked_].lane);
  }
  Lane& lane = *paths_[asked_].lane;
  lane.dial(host.nics[lane.nic], lane.nic, remote_.addresses[asked_], remote_.port);
}

// -- Which message belongs in which buffer ----------------------------------------------------------

void Receiver::receive(const std::vector<Buffer>& buffers) {
  if (error()) return requests.fail(error());
  buffers_.insert(buffers_.end(), buffers.begin(), buffers.end());
  match();
}

Receiver::IncomingMessage* Receiver::find(uint64_t number) {
  const auto found = incoming_.find(number);
  return found == incoming_.end() ? nullptr : &found->second;
}

Receiver::IncomingMessage* Receiver::learn(const Frame& frame) {
  if (frame.message < complete_below_) return nullptr;
  if (IncomingMessage* known = find(frame.message)) return known;
  const size_t chunk = frame.chunk;
  const size_t count = std::max<size_t>(1, (frame.total + chunk - 1) / chunk);
  IncomingMessage message{};
  message.tag = frame.tag;
  message.total = frame.total;
  message.chunk = chunk;
  message.eager = frame.eager;
  message.has.resize(count);
  message.left = count;
  incoming_.emplace(frame.message, std::move(message));
  // Messages are matched in the order in which they were sent, so all before one must be known.
  while (incoming_.count(known_below_)) unmatched_.push_back(known_below_++);
  match();
  return find(frame.message);
}

void Receiver::match() {
  for (auto number = unmatched_.begin(); number != unmatched_.end() && !buffers_.empty();) {
    IncomingMessage& message = *find(*number);
    const auto buffer = std::find_if(buffers_.begin(), buffers_.end(),
                                     [&](const Buffer& one) { return one.tag == message.tag; });
    if (buffer == buffers_.end()) {
      ++number;
      continue;
    }
    if (message.total > buffer->size) {
      warn("a message of " + std::to_string(message.total) + " bytes came for a buffer of " +
           std::to_string(buffer->size));
      return fail(abi::kInvalidUsage);
    }
    message.matched = true;
    message.buffer = *buffer;
    buffers_.erase(buffer);
    const uint64_t found = *number;
    number = unmatched_.erase(number);
    if (!message.eager)
      grant(found);
    else if (!message.left)
      deliver(found, message);
  }
  while (!incoming_.empty() && incoming_.begin()->first == complete_below_ &&
         incoming_.begin()->second.matched && !incoming_.begin()->second.left) {
    incoming_.erase(incoming_.begin());
    ++complete_below_;
  }
}

void Receiver::grant(uint64_t number) {
  Frame frame;
  frame.kind = FrameKind::Grant;
  frame.message = number;
  if (Lane* lane = any_open()) lane->say(frame);  // else the peer offers again
}

// Frames queued on this lane may be lost. The peer offers again when it loses a lane, but may have noticed
// before we did.
void Receiver::on_lost(Lane&) {
  for (const auto& [number, message] : incoming_)
    if (message.matched && !message.eager && message.left == message.has.size()) grant(number);
}

// -- Payload ----------------------------------------------------------------------------------------

// The message that a valid Data frame belongs to; null if it is long complete or does not match.
Receiver::IncomingMessage* Receiver::carried(const Frame& frame) {
  IncomingMessage* message = frame.eager ? learn(frame) : find(frame.message);
  return message && message->total == frame.total && message->chunk == frame.chunk ? message : nullptr;
}

uint8_t* Receiver::place(Lane&, const Frame& frame, size_t done) {
  if (!sound(frame)) return nullptr;
  IncomingMessage* message = carried(frame);
  if (!message || message->has[frame.offset / message->chunk]) return nullptr;
  if (message->matched && message->early.empty()) return message->buffer.data + frame.offset + done;
  if (!message->eager) return nullptr;
  message->early.resize(message->total);
  return message->early.data() + done;
}

void Receiver::arrived(Lane& lane, const Frame& frame, const uint8_t* words) {
  if (common(lane, frame, words)) return;
  if (frame.kind == FrameKind::Greeting && !lane.open) {
    // The peer's process is running and not quiesced. If it still had this communicator, it would soon dial.
    peer_rests_ = false;
    lane.drop();
    return lost(lane, Loss::Refused);
  }
  if (!sound(frame)) {
    lane.drop();
    return lost(lane, Loss::Broken);
  }
  if (frame.kind == FrameKind::Offer) {
    const IncomingMessage* known = find(frame.message);
    if (!known) {
      learn(frame);
    } else if (known->matched) {
      grant(frame.message);  // again: the first may have been lost with a lane
    }
    return;
  }
  IncomingMessage* message = carried(frame);
  if (error()) return;  // it was too large for its buffer
  if (!message) return acknowledge(lane.number, frame.message, frame.offset);
  const size_t index = frame.offset / message->chunk;
  if (!message->has[index]) {
    message->has[index] = true;
    --message->left;
    paths_[lane.number].bytes += frame.length;
  }
  if (!message->eager) acknowledge(lane.number, frame.message, frame.offset);
  message->owed |= uint64_t{message->eager} << lane.number;
  if (!message->left && message->matched) {
    deliver(frame.message, *message);
    match();
  }
}

void Receiver::deliver(uint64_t number, IncomingMessage& message) {
  if (!message.early.empty()) std::memcpy(message.buffer.data, message.early.data(), message.total);
  for (size_t lane = 0; lane < kMostLanes; ++lane)
    if (message.owed >> lane & 1) acknowledge(lane, number, 0);
  message.owed = 0;
  Request* request = message.buffer.request;
  if (!request) return;  // already complete: the peer only needs another acknowledgement
  message.buffer.request = nullptr;
  message.early = {};
  request->sizes[message.buffer.index] = static_cast<int>(message.total);
  if (!--request->left) request->finish(abi::kSuccess);
}

void Receiver::acknowledge(size_t carrier, uint64_t message, uint64_t offset) {
  Frame frame;
  frame.kind = FrameKind::Ack;
  frame.lane = static_cast<uint8_t>(carrier);
  frame.message = message;
  frame.offset = offset;
  Lane* lane = paths_[carrier].lane && paths_[carrier].lane->open ? paths_[carrier].lane.get() : any_open();
  if (lane) lane->say(frame);  // else the peer sends it again
}

}  // namespace cwsnap
