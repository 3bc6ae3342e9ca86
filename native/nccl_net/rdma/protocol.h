// What the two ends of a connection write to each other. docs/internals/rdma.md explains it.
//
// A group, or a message of 64 MiB or more, is a plain write for each buffer, then a write with immediate of their
// sizes. With adaptive routing, the immediate follows on its own.
#pragma once

#include "../abi.h"
#include "address.h"

namespace cwsnap::rdma {

// Message n uses slot n % kSlots at both ends.
constexpr uint32_t kSlots = 64;

// A message's immediate: its slot, and below that its size, or kSizeInTable.
constexpr int kSizeBits = 26;
constexpr uint32_t kSizeInTable = (1u << kSizeBits) - 1;

// The receiver's permission to write into one buffer. The sender polls for it, and may see a part of it, or an older
// one: only the stamp shows that all of it belongs to this message and this path.
struct Grant {
  uint64_t address, size_and_key, tag_and_count, stamp;

  uint64_t stamp_for(uint64_t message, uint64_t path) const {
    const auto turn = [](uint64_t word, int by) { return word << by | word >> (64 - by); };
    return (message + path) * 0x9e3779b97f4a7c15 ^ turn(address * 0xbf58476d1ce4e5b9, 16) ^
           turn(size_and_key * 0x94d049bb133111eb, 32) ^ turn(tag_and_count * 0xd6e8feb86659fd93, 48);
  }
};

// Each end has one. It writes from a place in its own to the same place in the peer's.
struct alignas(4096) Mailbox {
  Grant grants[kSlots][abi::kMostReceives];
  int32_t sizes[kSlots][abi::kMostReceives];  // of grouped and very large messages
  uint8_t scratch[8192];                      // for trials and flushes
};

// One end of a path.
struct Endpoint {
  PortAddress address;
  uint64_t mailbox;
  uint32_t key, psn, count, queue_pairs[kMostQueuePairs];
  int32_t traffic_class;
};

// A message of the slow path. It travels over the TCP lanes, once and in order.
struct Notice {
  enum Kind : uint8_t {
    kRails = 1,  // receiver, first: `receiver_rail` is its home, `bits` all that it can use
    kOpen,       // sender: make a trial from `sender_rail` to `receiver_rail`; with `count` 1, even if it is disabled
    kOpened,     // receiver: its end of the trial
    kRefused,    // receiver: that rail is down, or out of use
    kClose,      // sender: forget the trial
    kSwitch,     // sender: the old path is fenced here; fence it, and use this trial
    kSwitched,   // receiver: it has granted `count` messages, and `bits` are the slots of those that have not arrived
    kSilent,     // receiver: its grants are not acknowledged
    kBroken,     // receiver: its end of the path has failed
    kLeave,      // receiver: its rail is to be taken out of use
  };

  Kind kind;
  uint8_t sender_rail = 0, receiver_rail = 0, unused[5] = {};
  uint64_t path = 0;  // random
  uint64_t count = 0, bits = 0;
  Endpoint endpoint{};
};
static_assert(sizeof(Notice) == 144);

}  // namespace cwsnap::rdma
