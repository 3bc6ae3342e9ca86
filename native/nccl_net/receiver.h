// The receiving end: finds the buffer of every message, and puts each byte there once.
//
// A chunk may arrive over two lanes. The receiver looks up the destination before each read, and discards the bytes
// once the other copy is complete. After a message is acknowledged, the buffer belongs to the user again, so the
// sender finishes any copy on a slow lane with zeros.
#pragma once

#include <deque>
#include <map>

#include "comm.h"

namespace cwsnap {

class Receiver : public Comm {
 public:
  Receiver(Host& host, uint64_t id, int device)
      : Comm(host, id, device, {0, std::vector<Address>(kMostLanes)}) {
    paths_.resize(kMostLanes);
  }
  ~Receiver() override { bye(); }

  struct Buffer {
    uint8_t* data;
    size_t size;
    int tag;
    int index;  // in its request
    Request* request;
  };

  void receive(const std::vector<Buffer>& buffers);
  // A connection of the peer for this communicator, from `address`; its process listens at `port`.
  void join(std::unique_ptr<Lane> lane, const Address& address, uint16_t port);

  bool quiet() const override { return incoming_.empty(); }
  const char* role() const override { return "receive"; }
  uint64_t complete_below() const override { return offload ? offload->complete_below() : complete_below_; }

  uint8_t* place(Lane& lane, const Frame& frame, size_t done) override;
  void arrived(Lane& lane, const Frame& frame, const uint8_t* words) override;
  bool next(Lane&, OutgoingFrame&) override { return false; }
  void connected(Lane&) override {}

 private:
  struct IncomingMessage {
    int tag;
    size_t total, chunk;
    bool eager;
    bool matched = false;
    Buffer buffer{};
    std::vector<bool> has;
    size_t left;
    std::vector<uint8_t> early;  // a small message that arrived before its buffer
    uint64_t owed = 0;           // lanes that wait for its acknowledgement
  };

  void on_lost(Lane&) override;
  void on_tick(int64_t now) override;

  IncomingMessage* learn(const Frame& frame);
  IncomingMessage* find(uint64_t number);
  IncomingMessage* carried(const Frame& frame);
  void match();
  void deliver(uint64_t number, IncomingMessage& message);
  void acknowledge(size_t lane, uint64_t message, uint64_t offset);
  void grant(uint64_t number);

  size_t asked_ = 0;  // the lane on which we last probed the peer
  int64_t asked_at_ = 0;

  std::deque<Buffer> buffers_;            // not yet matched, as posted
  std::map<uint64_t, IncomingMessage> incoming_;  // incomplete, or after an incomplete one
  uint64_t complete_below_ = 0;
  uint64_t known_below_ = 0;
  std::deque<uint64_t> unmatched_;  // numbers below known_below_
};

}  // namespace cwsnap
