// The GPU behind driver.cc and runtime.cc: memory that is the host's, and one thread that runs all streams.
#pragma once

#include <cuda.h>

#include <atomic>
#include <functional>
#include <map>
#include <memory>
#include <optional>

extern "C" {
#include "fake.h"
}

namespace gpu {

constexpr int kCount = 8, kVersion = 13000;

// The calling thread's device, or -1 while it has no context.
extern thread_local int current;

// Begins every call that needs a context. The first makes this a CUDA process of the fake driver, and each waits
// while that has locked the process.
void enter();
int attribute(int which);

// A task is polled until it is done, so that one which waits for a peer does not block other streams.
enum class Progress { kNone, kSome, kDone };
using Task = std::function<Progress()>;
using Marker = std::shared_ptr<std::atomic<bool>>;

// Any value names a stream.
void enqueue(void* stream, Task task);
void enqueue_call(void* stream, std::function<void()> call);
// Becomes true when the tasks that the stream has now are done.
Marker mark(void* stream);
void wait_for(const Marker& marker);
void wait_for_all_streams();

// One of NCCL's kernels as a task (kernel.cc).
Task nccl_kernel(const void* arguments);

// What cuMemCreate makes: a memfd, so that ranks can share it.
struct Physical {
  Physical(int fd, const CUmemAllocationProp& properties, std::optional<fake_sharing> sharing = {});
  ~Physical();

  const int fd;
  const CUmemAllocationProp properties;
  const std::optional<fake_sharing> sharing;  // what the fake driver counts it as while it lives
  CUmemGenericAllocationHandle handle = 0;
  bool was_checkpointed = false;
};

struct Allocation {
  uintptr_t start;
  size_t bytes;
  bool on_host;
  std::shared_ptr<Physical> physical;  // null unless cuMemMap made it, or legacy IPC shares it
  int device = current;
  std::map<std::pair<int, int>, int> access = {};  // cuMemSetAccess's flags, by the location's type and id
};

void add(Allocation allocation);
std::optional<Allocation> find(const void* inside);
std::optional<Allocation> remove(const void* start);

inline void* pointer(CUdeviceptr address) { return reinterpret_cast<void*>(address); }

// Ends a call of cuda.h that has a result.
template <typename T>
CUresult reply(T* to, std::common_type_t<T> value) {
  if (to) *to = value;
  return CUDA_SUCCESS;
}

}  // namespace gpu
