#include "gpu.h"

#include <signal.h>
#include <unistd.h>

#include <condition_variable>
#include <deque>
#include <map>
#include <mutex>
#include <thread>
#include <vector>

namespace gpu {

thread_local int current = -1;

namespace {

constexpr uint64_t kDriverBytes = 65536;  // GPU_BYTES of tests/support/fake_nccl/api.h
constexpr unsigned kDriverPollUs = 4000, kQuickPolls = 40, kQuickPollUs = 25, kSlowPollUs = 400;

// Never destroyed: threads still use them at exit.
struct Streams {
  std::mutex mutex;
  std::condition_variable changed;
  std::map<void*, std::deque<Task>> busy;
}& streams = *new Streams;

struct Memory {
  std::mutex mutex;
  std::map<uintptr_t, Allocation, std::greater<>> by_start;
}& memory = *new Memory;

void run_streams() {
  sigset_t all;
  sigfillset(&all);
  pthread_sigmask(SIG_BLOCK, &all, nullptr);
  pthread_setname_np(pthread_self(), "fake-gpu");
  for (unsigned idle = 0;; ++idle) {
    std::unique_lock lock(streams.mutex);
    streams.changed.wait(lock, [] { return !streams.busy.empty(); });
    for (auto stream = streams.busy.begin(); stream != streams.busy.end();) {
      std::deque<Task>& tasks = stream->second;
      Task& task = tasks.front();
      lock.unlock();
      const Progress progress = task();
      lock.lock();
      if (progress != Progress::kNone) idle = 0;
      if (progress == Progress::kDone) {
        tasks.pop_front();
        streams.changed.notify_all();
      }
      stream = tasks.empty() ? streams.busy.erase(stream) : std::next(stream);
    }
    lock.unlock();
    if (idle) usleep(idle < kQuickPolls ? kQuickPollUs : kSlowPollUs);
  }
}

}  // namespace

void enter() {
  static std::once_flag once;
  std::call_once(once, [] {
    if (const char* device = getenv("FAKE_CUDA_DEVICE")) fake_process_start(device, kDriverBytes, kDriverPollUs);
  });
  current = std::max(current, 0);
  pthread_mutex_lock(&fake_calls);
  pthread_mutex_unlock(&fake_calls);
}

int attribute(int which) {
  switch (which) {
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR:
      return 8;
    case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN:
      return 163 << 10;  // an A100's; NCCL refuses less
    case CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WITH_CUDA_VMM_SUPPORTED:
      return 1;
    case CU_DEVICE_ATTRIBUTE_HANDLE_TYPE_FABRIC_SUPPORTED:
      return getenv("FAKE_CUDA_FABRIC") != nullptr;
    case CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED:
      return getenv("FAKE_CUDA_DMABUF") != nullptr;
    default:
      return 0;
  }
}

void enqueue(void* stream, Task task) {
  static std::once_flag once;
  std::call_once(once, [] { std::thread(run_streams).detach(); });
  const std::lock_guard lock(streams.mutex);
  streams.busy[stream].push_back(std::move(task));
  streams.changed.notify_all();
}

void enqueue_call(void* stream, std::function<void()> call) {
  enqueue(stream, [call = std::move(call)] {
    call();
    return Progress::kDone;
  });
}

Marker mark(void* stream) {
  std::unique_lock lock(streams.mutex);
  const Marker marker = std::make_shared<std::atomic<bool>>(!streams.busy.count(stream));
  lock.unlock();
  if (!*marker) enqueue_call(stream, [marker] { *marker = true; });
  return marker;
}

void wait_for(const Marker& marker) {
  std::unique_lock lock(streams.mutex);
  streams.changed.wait(lock, [&] { return marker->load(); });
}

void wait_for_all_streams() {
  std::vector<void*> busy;
  std::unique_lock lock(streams.mutex);
  for (const auto& stream : streams.busy) busy.push_back(stream.first);
  lock.unlock();
  for (void* stream : busy) wait_for(mark(stream));
}

Physical::Physical(int fd, const CUmemAllocationProp& properties, std::optional<fake_sharing> sharing)
    : fd(fd), properties(properties), sharing(sharing) {
  if (sharing) fake_process_shares(*sharing, 1);
}

Physical::~Physical() {
  if (sharing) fake_process_shares(*sharing, -1);
  close(fd);
}

void add(Allocation allocation) {
  const std::lock_guard lock(memory.mutex);
  memory.by_start[allocation.start] = allocation;
}

std::optional<Allocation> find(const void* inside) {
  const std::lock_guard lock(memory.mutex);
  const auto address = reinterpret_cast<uintptr_t>(inside);
  const auto found = memory.by_start.lower_bound(address);
  if (found == memory.by_start.end() || address - found->first >= found->second.bytes) return {};
  return found->second;
}

std::optional<Allocation> remove(const void* start) {
  const std::lock_guard lock(memory.mutex);
  const auto found = memory.by_start.extract(reinterpret_cast<uintptr_t>(start));
  if (!found) return {};
  return found.mapped();
}

}  // namespace gpu

// For tests/support/fake_nccl/job.c.
extern "C" void fake_cuda_call() { gpu::enter(); }
extern "C" void fake_stream_wait(void* stream) {
  stream ? gpu::wait_for(gpu::mark(stream)) : gpu::wait_for_all_streams();
}
