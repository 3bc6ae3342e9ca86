// The sending end: cuts messages into chunks, lets every lane take the next one, and keeps each until the
// peer has it.
//
// A lane's window starts at one chunk, and grows to two if that takes under 50 ms. It grows by one while chunks take
// at most 1.5 times the shortest time, and shrinks by one at twice that time. A chunk that takes over 100 ms halves
// the window. An idle lane resends the oldest chunk that another lane has not delivered for 100 ms.
//
// The connector redials every 50 to 300 ms for the life of the communicator, and immediately when netlink reports a
// link. It never waits for an old connection, which could take seconds to recover.
//
// The chunks of a message are equal. The peer acknowledges a chunk when it is in its place. A send is complete when
// all chunks are acknowledged, because until then they may have to be read again. When a lane is lost, its chunks go
// to the front of the queue.
#pragma once

#include <deque>

#include "comm.h"

namespace cwsnap {

class Sender : public Comm {
 public:
  Sender(Host& host, uint64_t id, int device, uint64_t listener, Remote remote);
  ~Sender() override { bye(); }

  void send(const void* data, size_t size, int tag, Request* request);

  bool quiet() const override { return messages_.empty(); }
  bool drained() const override;
  void wake() override;
  const char* role() const override { return "send"; }

  uint8_t* place(Lane&, const Frame&, size_t) override { return nullptr; }
  void arrived(Lane& lane, const Frame& frame, const uint8_t* words) override;
  bool next(Lane& lane, OutgoingFrame& load) override;
  void connected(Lane& lane) override;

 private:
  struct OutgoingMessage {
    uint64_t number;
    int tag;
    const uint8_t* data;
    size_t size, chunk;
    Request* request;
    bool eager, granted;
    std::vector<bool> has;  // chunks that the peer has
    size_t left;
  };
  struct Piece {
    uint64_t message, offset;
    bool operator==(const Piece& other) const { return message == other.message && offset == other.offset; }
  };
  struct ChunkInFlight {
    Piece piece;
    size_t bytes;
    int64_t since;  // microseconds
    bool twin;  // another lane carries it too
  };
  struct Traffic {
    std::deque<ChunkInFlight> flights;
    size_t under_way = 0, window = 0;
    int64_t least_took = 0;  // microseconds for a whole chunk; 0: not known
    int64_t dialled = 0, patience = 0, dial_at = 0, opened_at = 0;
    int failures = 0;
    uint8_t expected[kProofBytes];  // the peer's proof, if it knows the job's key
  };

  void peer_has(uint64_t below) override;
  void on_lost(Lane& lane) override;
  void on_tick(int64_t now) override;
  void on_nic_usable(int nic) override;

  void dial(size_t number);
  void postpone(Traffic& traffic);
  void offer(const OutgoingMessage& message);
  void granted(uint64_t number);
  void acknowledged(const Frame& frame);
  void adapt(Traffic& traffic, size_t bytes, int64_t took) const;
  void complete(OutgoingMessage& message);
  void pull_all();
  OutgoingMessage* find(uint64_t number);
  bool missing(const Piece& piece);
  bool steal(size_t thief, Piece& piece);
  bool stands_by(const Lane& lane) const;

  const uint64_t listener_;  // the peer's listener for this communicator
  std::vector<Traffic> traffic_;
  std::deque<OutgoingMessage> messages_;  // consecutive numbers; those in the middle may be complete
  uint64_t next_message_ = 0;
  std::deque<Piece> queue_;
  size_t eager_bytes_ = 0;
  static constexpr int kNoTurns = -1;
  int turn_ = kNoTurns;  // chunks that the lane whose turn it is may still take
  size_t first_ = 0, taken_ = 0;
  int64_t gone_at_ = 0;  // when a lane learned that the listener is gone
  int64_t woke_at_ = 0;  // 0 before the first quiesce
};

}  // namespace cwsnap
