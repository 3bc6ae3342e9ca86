// A lane is one connection to a peer over one pair of NICs. A communicator sees only this interface.
#pragma once

#include "frame.h"
#include "loop.h"
#include "nics.h"

namespace cwsnap {

class Lane;

enum class Loss {
  Silent,   // the peer's kernel does not answer
  Carrier,  // our NIC has no link
  Refused,  // the peer's kernel refuses the connection
  Told,     // the peer lost it
  Broken,   // it does not speak our protocol, or is not authorized
  Disabled,  // an operator has taken our NIC out of use
};

struct OutgoingFrame {
  Frame frame;
  const uint8_t* body = nullptr;
};

// A lane's callbacks into its communicator. All run in the loop's thread.
class LaneUser {
 public:
  virtual ~LaneUser() = default;
  // Where the payload of this Data frame from `done` on belongs; null: nowhere. Called before every read,
  // because a duplicate on another lane may have come first, and the buffer may have been reused.
  virtual uint8_t* place(Lane& lane, const Frame& frame, size_t done) = 0;
  // A frame is complete. `words` is the payload of anything but Data.
  virtual void arrived(Lane& lane, const Frame& frame, const uint8_t* words) = 0;
  // Called when the lane has room. Sets `load` to the next frame to send, or returns false if there is none.
  virtual bool next(Lane& lane, OutgoingFrame& load) = 0;
  virtual void connected(Lane& lane) = 0;
  virtual void lost(Lane& lane, Loss loss) = 0;
};

class Lane : public Watcher {
 public:
  Lane(uint8_t number, LaneUser* user) : number(number), user(user) {}

  uint8_t number;
  LaneUser* user;
  uint64_t generation = 0;  // counts the connections of this lane
  int nic = -1;             // ours
  bool open = false;        // both sides have agreed: it may carry messages

  // Begin to connect from `from`, our NIC number `nic`; the user gets `connected` or `lost`. On immediate
  // failure there is no callback, and the lane is not alive.
  virtual void dial(const Nic& from, int nic, const Address& to, uint16_t port) = 0;
  virtual bool alive() const = 0;
  // Send a small frame before any further load.
  virtual void say(const Frame& frame, const uint8_t* words = nullptr) = 0;
  // Carry loads for as long as there is room.
  virtual void pull() = 0;
  // The buffer of this message must not be read any more.
  virtual void forget(uint64_t message) = 0;
  // Close it. When this returns, no buffer is read or written.
  virtual void drop() = 0;
  // Whether the peer's kernel has stopped responding. A paused process does not count as silent.
  virtual bool silent(int64_t limit_ms) = 0;
  virtual uint32_t rtt_us() const = 0;
  // Nothing was sent for this long, and nothing is queued.
  virtual bool idle(int64_t ms) const = 0;
};

}  // namespace cwsnap
