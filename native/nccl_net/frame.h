// The wire format: frames of 64 bytes, little endian, some followed by payload.
#pragma once

#include <cstddef>
#include <cstdint>

namespace cwsnap {

constexpr uint8_t kProtocol = 2;
constexpr size_t kMostChunk = size_t{1} << 20;
constexpr size_t kMostLanes = 64;

enum class FrameKind : uint8_t {
  Greeting = 1,  // accepting side first: 16 random bytes
  Hello,         // dialing side: communicator, listener, lane; 16 random bytes and a proof of the job key
  Welcome,       // the proof of the other side
  Gone,          // nobody listens for this communicator any more
  Offer,         // a message is ready to be sent
  Grant,         // its buffer is known: send
  Data,          // one chunk
  Ack,           // the chunk at `message` and `offset`, which `lane` has carried, is where it belongs
  Down,          // a lane is dead, reported over another one; the generation spares a newer connection
  Rest,          // this side goes quiet; refused connections don't mean that it is dead
  Bye,           // this side has closed the communicator
  Ping,          // the kernel's ACK is the reply
  Control,       // a message of the RDMA transport; without payload, only the acknowledgement of such messages
};

// In a receiver's Bye or Gone, all messages below `message` are in their buffers, even if their acks are still on
// the way. In Control, `message` is its number, and `offset` says how many of the peer's have arrived.
struct Frame {
  FrameKind kind = FrameKind::Ping;
  uint8_t lane = 0;
  uint8_t eager = 0;  // Data that was not offered before
  uint8_t version = kProtocol;
  uint32_t length = 0;   // bytes of payload that follow
  uint64_t message = 0;  // number of the message; Hello: the communicator
  uint64_t offset = 0;   // chunk offset; Hello: the listener; Down: the lane's generation
  uint64_t total = 0;    // bytes of the message; Hello: the generation of the lane
  int32_t tag = 0;       // Hello: the port at which the sender's process listens
  uint32_t chunk = 0;  // bytes of every chunk of this message but the last
  uint64_t unused[3] = {};
};
static_assert(sizeof(Frame) == 64);

// Padding bytes after a payload. Frames begin at multiples of 64 bytes, so that payload has the same
// alignment in the kernel's buffers as in the user's: copies between the two are up to a third faster.
constexpr size_t padding(size_t length) { return -length % sizeof(Frame); }

constexpr size_t kNonceBytes = 16;
constexpr size_t kProofBytes = 32;
constexpr size_t kMostWords = kNonceBytes + kProofBytes;  // payload of a handshake's frames
constexpr size_t kMostControl = 256;

constexpr size_t most_payload(FrameKind kind) {
  return kind == FrameKind::Data ? kMostChunk : kind == FrameKind::Control ? kMostControl : kMostWords;
}

}  // namespace cwsnap
