#include "sharing_table.h"

#include <sched.h>
#include <unwind.h>

#include <string_view>

#include "../loaded_code.h"
#include "../real.h"

namespace cwsnap::sharing {
namespace {

constexpr int kRows = 32;
constexpr int kMostFrames = 32;
// These call the driver for others, so the library that matters is further up the stack.
constexpr std::string_view kGoBetweens[] = {"libcuda.so", "libcudart", "libffi"};

struct Row {
  uint32_t count;
  Kind kind;
  uint32_t by_nccl;
  char name[244];  // the end of a longer path
};

struct Table {
  char magic[16];
  Row rows[kRows];
};

// Initialized, and so in the library's file mapping, where a take searches for the magic.
__attribute__((used)) Table table = {"cwsnap-shared-1", {}};
// No mutex, since a forked child must be able to reset it.
std::atomic_flag adding_row = ATOMIC_FLAG_INIT;

struct Caller {
  std::string path;
  bool is_nccl = false;
  int frames = 0;
};

bool is_go_between(const std::string& path) {
  const std::string_view file = std::string_view(path).substr(path.rfind('/') + 1);
  for (const auto start : kGoBetweens)
    if (file.substr(0, start.size()) == start) return true;
  return false;
}

_Unwind_Reason_Code visit_frame(_Unwind_Context* frame, void* result) {
  Caller& caller = *static_cast<Caller*>(result);
  const auto* address = reinterpret_cast<const void*>(_Unwind_GetIP(frame));
  if (!address || ++caller.frames > kMostFrames) return _URC_END_OF_STACK;
  if (is_our_code(address)) return _URC_NO_REASON;
  caller.path = path_of(address);
  caller.is_nccl = is_nccl_code(address);
  return !caller.is_nccl && is_go_between(caller.path) ? _URC_NO_REASON : _URC_END_OF_STACK;
}

Caller find_caller() {
  Caller caller;
  _Unwind_Backtrace(visit_frame, &caller);
  return caller;
}

uint32_t* count_in_row(Kind kind, std::string name, bool by_nccl) {
  if (name.size() >= sizeof Row::name) name.erase(0, name.size() - sizeof Row::name + 1);
  while (adding_row.test_and_set(std::memory_order_acquire)) sched_yield();
  Row* row = table.rows;
  const Row* const last = &table.rows[kRows - 1];
  const auto fits = [&] { return row->kind == kind && row->by_nccl == by_nccl && name == row->name; };
  while (row != last && row->kind != Kind{} && !fits()) ++row;
  if (row->kind == Kind{}) {
    row->kind = kind;
    // The last row counts all that has no row of its own. It names nobody, and never passes for NCCL's.
    if (row != last) {
      row->by_nccl = by_nccl;
      name.copy(row->name, name.size());
    }
  }
  adding_row.clear(std::memory_order_release);
  __atomic_add_fetch(&row->count, 1, __ATOMIC_SEQ_CST);
  return &row->count;
}

}  // namespace

Counted::Counted(Kind kind) {
  const Caller caller = find_caller();
  count_ = count_in_row(kind, caller.path, caller.is_nccl);
  by_nccl_ = caller.is_nccl;
}

Counted::Counted(Kind kind, const std::string& name, bool by_nccl)
    : count_(count_in_row(kind, name, by_nccl)), by_nccl_(by_nccl) {}

Counted::~Counted() { __atomic_sub_fetch(count_, 1, __ATOMIC_SEQ_CST); }

bool called_by_nccl() { return find_caller().is_nccl; }

uint32_t count_of_nccls(Kind kind) {
  uint32_t count = 0;
  for (const Row& row : table.rows) {
    // A row is complete before it counts anything.
    const uint32_t in_row = __atomic_load_n(&row.count, __ATOMIC_SEQ_CST);
    if (in_row && row.kind == kind && row.by_nccl) count += in_row;
  }
  return count;
}

void clear_table() {
  // The child keeps the functions that its parent has found, and may start CUDA with them.
  for (Row& row : table.rows) {
    const bool stays =
        row.kind == Kind::unknown_function || row.kind == Kind::other_dlsym || row.kind == Kind::profiler;
    if (row.count && !stays) row.count = 0;
  }
  adding_row.clear();
}

}  // namespace cwsnap::sharing
