// Registered memory. A key holds for one NIC only, so a buffer is registered on every rail that may carry it.
#pragma once

#include <list>
#include <memory>
#include <mutex>

#include "dmabuf.h"
#include "rail.h"

namespace cwsnap::rdma {

using Rails = std::vector<std::unique_ptr<Rail>>;

// What NCCL's `regMr` returns.
struct Memory {
  enum Kind { kHost, kGpu, kOrdered };  // kOrdered: host memory whose writes the CPU polls for

  uintptr_t address;
  size_t size;
  Kind kind;
  std::unique_ptr<Dmabuf> dmabuf;  // null if it is registered by its address
  uint64_t offset = 0;
  int users = 0;
  RailSet wanted = 0;
  // Null while that rail is closed, or if it has refused. An entry changes only while no path uses it.
  std::array<verbs::Region*, kMostRails> on{};
};

// The process's registrations, shared by its connections. Any thread may call it.
class Registry {
 public:
  Registry(const Rails& rails, const Options& options) : rails_(rails), options_(options) {}

  // Register a buffer, or find a registration that covers it. `refused` gets the open rails of `rails` that can't
  // register it, each with its reason. `dmabuf`: -1 for none.
  Memory* add(void* data, size_t size, Memory::Kind kind, int dmabuf, uint64_t offset, RailSet rails,
              std::map<int, std::string>& refused);
  void remove(Memory* memory);

  // From the loop's thread. Open a rail and register all that is meant for it; false if that fails. If the
  // memory was the cause, `refusal` says so.
  bool open(Rail& rail, std::string* refusal = nullptr);
  void close(Rail& rail);
  void each_dmabuf(void (Dmabuf::*step)());

 private:
  bool enter(Memory& memory, const Rail& rail) const;
  void close_locked(Rail& rail);

  const Rails& rails_;
  const Options& options_;
  std::mutex mutex_;
  std::list<Memory> all_;
};

}  // namespace cwsnap::rdma
