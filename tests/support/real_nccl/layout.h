// What the host code of NCCL 2.29.7 hands to its kernels: the fields that we read, and gaps for the others.
//
// None of it is a public interface, and 2.30 differs. For another release, compare with its src/include/device.h,
// and change VERSION in __init__.py.
#pragma once

#include <cstddef>
#include <cstdint>

namespace layout {

constexpr int kSlots = 8, kChannels = 64, kStamps = 64, kOperations = 5;
constexpr ptrdiff_t kTypeBytes[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};  // by ncclDataType_t
constexpr int kTypes = sizeof kTypeBytes / sizeof *kTypeBytes;
constexpr int kFloat32 = 7, kFloat64 = 8;
enum Protocol { kLL, kLL128, kSimple, kProtocols };

// Between a kernel and a proxy thread, one for each slot of a connection's buffer.
struct ProxySlot {
  static constexpr int kHasOffset = 1;  // the proxy has chosen where the data goes
  int mode, offset;
  ptrdiff_t bytes;
  char gap[8];
};

// One direction to one peer: a ring buffer whose positions are counted in steps.
struct Connection {
  char* buffer[kProtocols];
  char gap1[24];
  uint64_t *written, *consumed;
  char gap2[8];
  int step_bytes;
  char gap3[20];
  ProxySlot* proxy;  // null if the peer's kernel is at the other end
  uint64_t step;
  char gap4[40];
};

struct Peer {
  enum { kForCollectives, kForTransfers };
  Connection to[2], from[2];
};

struct Channel {
  Peer** peers;
  int previous, next;
  int* ring;  // the ranks, beginning with this one
  char gap1[8];
  int position;
  char gap2[324];
  uint64_t works_done;
};

// For the profiler: when a channel's work with this number began, or ended.
struct Stamp {
  uint64_t work, ns;
};
using Stamps = Stamp[kChannels][kStamps];

struct Communicator {
  int rank, ranks;
  char gap1[8];
  int buffer_bytes[kProtocols], transfer_step_bytes;
  char gap2[16];
  volatile uint32_t* aborted;
  char gap3[16];
  Stamps *began, *ended;
  alignas(16) Channel channels[kChannels];
};

// A send and a receive.
struct Transfer {
  enum { kSend, kReceive };
  char* address[2];
  ptrdiff_t bytes[2];
  int peer[2];
  uint8_t channels, first_channel, parts[2];
  uint8_t chunk[2];  // bytes, as a float with 5 bits of exponent and 3 of mantissa
  uint8_t ll : 2, registered : 4, profiled : 1;
};

// The arrays have an entry for the first channel, one for each in the middle, and one for the last.
struct Collective {
  uint32_t first_channel : 8, last_channel : 8, : 9, registered : 2, : 4, profiled : 1;
  int root;
  char *output, *input;
  char gap[32];
  ptrdiff_t count[3];
  uint64_t chunk_grains;  // 3 times 21 bits
  uint64_t argument;      // of the reduction
};

// Works of one channel that run together.
struct Batch {
  enum { kTransfers, kCollectives };
  uint32_t next : 14, next_belongs_to_it : 1, kind : 2, function : 15;
  uint32_t offset;  // of an array of works
  uint64_t works;   // a bit for each entry of it
};

// The channels' first batches follow, in the order of the channels.
struct Arguments {
  Communicator* comm;
  uint64_t channels;
  uint8_t in_fifo;  // or in a graph's persistent buffer; else offsets count from these arguments
  uint32_t fifo_mask;
  const char* fifo;
};

static_assert(sizeof(Connection) == 152 && sizeof(Channel) == 368 && offsetof(Communicator, channels) == 96);
static_assert(sizeof(Transfer) == 48 && sizeof(Collective) == 96 && sizeof(Arguments) == 32);

}  // namespace layout
