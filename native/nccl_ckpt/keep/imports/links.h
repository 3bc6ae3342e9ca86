// The unix sockets over which an importer asks an exporter for its memory. Both ends are this library.
//
// Invariant: each end has proof from the kernel that the other is a process of its own user that its pid namespace
// can see. Anybody can connect to an abstract name, and anybody can bind that of an exporter that has died.
#pragma once

#include <cstdint>
#include <utility>

#include "../../threads.h"

namespace cwsnap::keep::links {

// A forked child closes its parent's sockets, so that a peer sees them end when the parent closes them or dies.
class PeerSocket {
 public:
  PeerSocket() = default;
  PeerSocket(PeerSocket&& other) : fd_(std::exchange(other.fd_, -1)) {}
  PeerSocket& operator=(PeerSocket other) {
    std::swap(fd_, other.fd_);
    return *this;
  }
  ~PeerSocket();

  // These return an empty socket on failure. errno is then EAGAIN if a later try may work.
  static PeerSocket listen_as(uint64_t exporter);
  static PeerSocket connect_to(uint64_t exporter);
  // Returns an empty socket with errno EPERM for a stranger.
  PeerSocket accept_peer() const;

  explicit operator bool() const { return fd_ >= 0; }
  int fd() const { return fd_; }

 private:
  template <typename Open>
  static PeerSocket opened_by(Open);

  int fd_ = -1;
};

// The numbers are part of the protocol.
enum class Verb : uint32_t {
  check = 1,   // Are these allocations still there?
  borrow = 2,  // Keep them until this connection ends.
  fetch = 3,   // Send a new descriptor of the first, which was borrowed.
};

// Of one size, and small enough that the kernel delivers it whole.
struct PeerRequest {
  static constexpr uint32_t kMostAllocations = 63;
  Verb verb;
  uint32_t count;
  uint64_t allocations[kMostAllocations];
};

// 0, the error of a call of the driver, or one of these.
using Answer = int32_t;
constexpr Answer kFreed = -1;
constexpr Answer kNotResumed = -2;
// These two are never sent.
constexpr Answer kSilent = -3;
constexpr Answer kNoExporter = -4;

// The importer's end. `descriptor` gets the one that comes with the answer, or -1.
Answer ask(const PeerSocket&, const PeerRequest&, RunningTimeout&, int* descriptor = nullptr);

// The exporter's end. Both return false if the connection is of no further use.
bool receive(const PeerSocket&, PeerRequest&);
bool answer(const PeerSocket&, Answer, int descriptor);

}  // namespace cwsnap::keep::links
