// The part of NCCL's profiler interface that we use, in our own words. Checked against NCCL 2.30's headers
// for versions 4, 5 and 6. Earlier versions do not pass the GPU's clock.
#pragma once

#include "../abi.h"

namespace cwsnap::abi {

constexpr int kCollectiveEvent = 1 << 1;  // stops when the collective is enqueued, long before it runs
constexpr int kTransferEvent = 1 << 2;    // a send or a receive
constexpr int kChannelEvent = 1 << 6;     // their child: the kernel's work on one channel
constexpr int kChannelEnded = 22;         // a state, which comes with the GPU's clock

// The beginning of an event's description. `Type` is one byte in version 4, and undefined padding follows.
template <typename Type>
struct Event {
  Type type;
  void* parent;
  int rank;
  union {
    struct {
      uint64_t sequence;
      const char* function;
    } collective;
    struct {
      const char* function;
      const void* buffer;
      const char* type;
      size_t count;
      int peer;
    } transfer;
    struct {
      uint8_t number;
      uint64_t began_ns;
    } channel;
  };
};
static_assert(offsetof(Event<uint8_t>, collective.function) == 32);
static_assert(offsetof(Event<uint8_t>, transfer.peer) == 56);
static_assert(offsetof(Event<uint64_t>, channel.began_ns) == 32);

template <typename Type, typename Init>
struct ProfilerTable {
  const char* name;
  Init* init;
  int (*start)(void* context, void** handle, const Event<Type>* event);
  int (*stop)(void* handle);
  int (*record)(void* handle, int state, const uint64_t* clock_ns);
  int (*finalize)(void* context);
};

using Profiler4 = ProfilerTable<uint8_t, int(void** context, int* wanted, const char* name, uint64_t id, int nodes,
                                        int ranks, int rank, Logger)>;
using Profiler5 = ProfilerTable<uint64_t, int(void** context, uint64_t id, int* wanted, const char* name, int nodes,
                                         int ranks, int rank, Logger)>;

}  // namespace cwsnap::abi
