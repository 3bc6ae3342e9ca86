// Accepts and authenticates the peers' connections and reconnects, on one listening socket for all NICs.
#pragma once

#include <deque>
#include <map>
#include <mutex>
#include <vector>

#include "receiver.h"

namespace cwsnap {

// What NCCL's `listen` returns: peers that have connected wait here for `accept`.
struct Listener {
  uint64_t id;
  int device;
  std::mutex mutex;
  std::deque<Receiver*> waiting;
};

class Acceptor : public Watcher, public LaneUser {
 public:
  explicit Acceptor(Host& host) : host_(host) {}

  // Throws std::runtime_error.
  void open();
  void close();
  // While quiesced it does not respond. Closing the socket would signal to peers that this process has
  // exited.
  void rest();
  uint16_t port() const { return port_; }
  void tick(int64_t now);

  void add(Listener* listener) { listeners_[listener->id] = listener; }
  void remove(Listener* listener) { listeners_.erase(listener->id); }

  void ready(uint32_t events) override;
  uint8_t* place(Lane&, const Frame&, size_t) override { return nullptr; }
  void arrived(Lane& lane, const Frame& frame, const uint8_t* words) override;
  bool next(Lane&, OutgoingFrame&) override { return false; }
  void connected(Lane&) override {}
  void lost(Lane& lane, Loss loss) override;

 private:
  struct Handshake {
    std::unique_ptr<TcpLane> lane;
    int64_t since;
    Address address;  // source address
    uint8_t nonce[kNonceBytes];
  };

  std::vector<Handshake>::iterator find(const Lane& lane);
  void reject(Lane& lane, const std::string& why);

  Host& host_;
  int fd_ = -1;
  uint16_t port_ = 0;
  std::vector<Handshake> handshakes_;
  std::map<uint64_t, Listener*> listeners_;
};

}  // namespace cwsnap
