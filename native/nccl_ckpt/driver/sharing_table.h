// Counts what this process holds that the driver can't checkpoint, by kind and by the library that made it.
//
// A take reads the table from our memory (snapshot/gpu/sharing.py). That needs no thread or descriptor here,
// and still works when the driver has locked the process. The format is `Table` in sharing_table.cc.
#pragma once

#include <cstdint>
#include <string>

namespace cwsnap::sharing {

// The numbers are part of the format.
enum class Kind : uint32_t {
  imported = 1,
  exported = 2,
  multicast = 3,
  ipc_imported = 4,
  ipc_exported = 5,
  ipc_event = 6,
  managed = 7,
  unknown_function = 8,  // named in place of a library
  other_dlsym = 9,       // of a library ahead of ours, which may hide look-ups from us
  peer = 10,             // memory that several GPUs of this process can reach
  profiler = 11,         // CUPTI has attached itself to the driver
};

// Counts one object in the table for as long as it lives.
class Counted {
 public:
  // For the library that has called the driver on this thread.
  explicit Counted(Kind);
  Counted(Kind, const std::string& name, bool by_nccl);
  Counted(const Counted&) = delete;
  ~Counted();

  bool has_row_of(const Counted& other) const { return count_ == other.count_; }
  bool by_nccl() const { return by_nccl_; }

 private:
  uint32_t* count_;
  bool by_nccl_;
};

// Whether the call of the driver on this thread is NCCL's.
bool called_by_nccl();
uint32_t count_of_nccls(Kind);

// In a forked child, which can't use its parent's GPU memory.
void clear_table();

}  // namespace cwsnap::sharing
