// The NCCL profiler plugin (docs/internals/probes.md). Events allocate nothing and make no system call.
#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <stdexcept>

#include "../control.h"
#include "events.h"
#include "timeline.h"

namespace cwsnap {
namespace {

struct Communicator;

struct Channel {
  Communicator* comm;
  uint64_t collective, began_ns;
};

struct Communicator {
  std::mutex mutex;
  bool open = false;
  // NCCL's kernel counts such a send and its host code does not, so from then on it reports other works' times.
  bool sent_to_itself = false;
  uint64_t id = 0, enqueued = 0;
  int ranks = 0, rank = 0;
  Timeline timeline;
  std::array<Channel, 1024> channels{};  // reused in turn: NCCL runs at most 64 at once
  size_t started = 0;
};

// From NCCL 2.29 on a broadcast leaves no time stamp unless this is off (enqueue.cc). After a send to itself NCCL's
// proxy may wait for that stamp, and ncclCommDestroy for the proxy, for ever. NCCL reads the variable at its first
// broadcast, which comes after this.
void make_broadcasts_leave_stamps() {
  constexpr const char* kName = "NCCL_ALLGATHERV_ENABLE";
  const char* const given = std::getenv(kName);
  if (!given || !*given) setenv(kName, "0", 1);
  else if (std::strcmp(given, "0"))
    throw std::runtime_error(std::string("with ") + kName + "=" + given + " it could hang the job; unset that");
}

class Profiler {
 public:
  // Throws std::runtime_error.
  Profiler() {
    make_broadcasts_leave_stamps();
    loop_.start([this](int64_t) {
      if (control_) control_->tick(now_ms());
      return false;
    });
    std::string failure;
    loop_.call([&] {
      try {
        control_ = std::make_unique<Control>(loop_, "profiler", [this](auto& line) { return answer(line); });
      } catch (const std::runtime_error& error) {
        failure = error.what();
      }
    });
    if (failure.empty()) return;
    loop_.stop();
    throw std::runtime_error(failure);
  }

  Communicator* open(uint64_t id, int ranks, int rank) {
    const std::lock_guard all(mutex_);
    for (size_t i = 0;; ++i) {
      if (i == comms_.size()) comms_.push_back(std::make_unique<Communicator>());
      Communicator& comm = *comms_[i];
      const std::lock_guard lock(comm.mutex);
      if (comm.open) continue;
      comm.open = true;
      comm.sent_to_itself = false;
      comm.id = id;
      comm.ranks = ranks;
      comm.rank = rank;
      comm.enqueued = 0;
      comm.timeline = {};
      return &comm;
    }
  }

 private:
  std::string answer(const std::string& line) {
    unsigned ms = 0;
    if (std::sscanf(line.c_str(), "waits %9u", &ms) != 1) return "{\"error\":\"unknown command\"}";
    const std::lock_guard all(mutex_);
    std::string text;
    for (const auto& comm : comms_) {
      const std::lock_guard lock(comm->mutex);
      if (!comm->open) continue;
      const int64_t now = now_us();
      text += std::string(text.empty() ? "" : ",") + "{\"id\":\"" + std::to_string(comm->id) +
              "\",\"ranks\":" + std::to_string(comm->ranks) + ",\"rank\":" + std::to_string(comm->rank) +
              ",\"sent_to_itself\":" + (comm->sent_to_itself ? "true" : "false") + ",\"marks\":" +
              (comm->sent_to_itself ? "[]" : comm->timeline.describe(now - int64_t{ms} * 1000, now)) + "}";
    }
    return "{\"communicators\":[" + text + "]}";
  }

  Loop loop_;
  std::unique_ptr<Control> control_;
  std::mutex mutex_;
  // Reused, never freed: a proxy thread that communicators share may report an event after `finalize`.
  std::vector<std::unique_ptr<Communicator>> comms_;
};

// A collective's handle is no pointer, but twice its number plus one. So any number of them can be enqueued.
bool is_collective(const void* handle) { return reinterpret_cast<uintptr_t>(handle) & 1; }

// In a broadcast or reduce some ranks leave without waiting for the others.
bool all_wait_in(const char* function) {
  for (const char* name : {"AllReduce", "AllGather", "ReduceScatter"})
    if (function && !std::strcmp(function, name)) return true;
  return false;
}

int init5(void** context, uint64_t id, int* wanted, const char*, int, int ranks, int rank, abi::Logger log) {
  try {
    static Profiler* const profiler = new Profiler;  // never destroyed: its thread still runs at exit
    *context = profiler->open(id, ranks, rank);
    // All communicators share this mask, and other threads read it.
    __atomic_store_n(wanted, abi::kCollectiveEvent | abi::kTransferEvent | abi::kChannelEvent, __ATOMIC_RELAXED);
    return abi::kSuccess;
  } catch (const std::exception& error) {
    if (log) log(abi::kLogWarn, ~0UL, "cwsnap", 0, "cwsnap: no profiler: %s", error.what());
    return abi::kSystemError;
  }
}

int init4(void** context, int* wanted, const char* name, uint64_t id, int nodes, int ranks, int rank,
          abi::Logger log) {
  return init5(context, id, wanted, name, nodes, ranks, rank, log);
}

template <typename Type>
int start(void* context, void** handle, const abi::Event<Type>* event) {
  *handle = nullptr;
  auto* comm = static_cast<Communicator*>(context);
  if (!comm) return abi::kSuccess;
  if (event->type == abi::kCollectiveEvent && all_wait_in(event->collective.function)) {
    // NCCL's own sequence numbers count each function separately.
    const std::lock_guard lock(comm->mutex);
    *handle = reinterpret_cast<void*>(comm->enqueued++ << 1 | 1);
  } else if (event->type == abi::kTransferEvent && event->transfer.peer == event->rank) {
    const std::lock_guard lock(comm->mutex);
    comm->sent_to_itself = true;
  } else if (event->type == abi::kChannelEvent && is_collective(event->parent)) {
    const std::lock_guard lock(comm->mutex);
    Channel& channel = comm->channels[comm->started++ % comm->channels.size()];
    channel = {comm, reinterpret_cast<uintptr_t>(event->parent) >> 1, event->channel.began_ns};
    *handle = &channel;
  }
  return abi::kSuccess;
}

int record(void* handle, int state, const uint64_t* clock_ns) {
  if (state != abi::kChannelEnded || !handle || is_collective(handle) || !clock_ns) return abi::kSuccess;
  Channel& channel = *static_cast<Channel*>(handle);
  const std::lock_guard lock(channel.comm->mutex);
  if (channel.collective < channel.comm->enqueued)  // else it is a late event of a finalized communicator
    channel.comm->timeline.add(channel.collective, channel.began_ns, *clock_ns, now_us());
  // If NCCL sees a kernel's end without having seen its start, it passes the handle of an earlier event.
  channel.collective = UINT64_MAX;
  return abi::kSuccess;
}

int stop(void*) { return abi::kSuccess; }

int finalize(void* context) {
  if (auto* comm = static_cast<Communicator*>(context)) {
    const std::lock_guard lock(comm->mutex);
    comm->open = false;
  }
  return abi::kSuccess;
}

}  // namespace
}  // namespace cwsnap

#define CWSNAP_EXPORT extern "C" __attribute__((visibility("default"))) const

using namespace cwsnap;

CWSNAP_EXPORT abi::Profiler4 ncclProfiler_v4 = {"cwsnap", init4, start<uint8_t>, stop, record, finalize};
CWSNAP_EXPORT abi::Profiler5 ncclProfiler_v5 = {"cwsnap", init5, start<uint64_t>, stop, record, finalize};
CWSNAP_EXPORT abi::Profiler5 ncclProfiler_v6 = {"cwsnap", init5, start<uint64_t>, stop, record, finalize};
