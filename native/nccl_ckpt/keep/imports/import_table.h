// What NCCL has imported with a ticket, and where it has mapped it.
//
// NCCL never sees the driver's handle of such an import, but an *alias* that stays the same through takes. The
// driver's own values would not do: after a take, an old value may be that of other memory.
//
// Invariant: while `closed` is set, only the thread of `release` or `map_again` changes the table, and NCCL's calls
// about imports wait. The mutex is never held while the driver is called.
#pragma once

#include <condition_variable>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "../../abi.h"
#include "links.h"
#include "per_process.h"
#include "tickets.h"
#include "vmm.h"

namespace cwsnap::keep::imports {

// The driver's handles are small numbers or addresses of user space, and so never begin with these bits.
constexpr vmm::MemoryHandle kAliasBits = vmm::MemoryHandle{0xc357} << 48;
inline bool is_alias(vmm::MemoryHandle handle) { return handle >> 48 == kAliasBits >> 48; }

// It holds one reference of the driver's, until NCCL has ended all its references and mappings.
struct ImportedMemory {
  tickets::Ticket ticket;
  Context context;
  std::optional<vmm::MemoryHandle> real;  // nothing while it is released
  int references = 1;
  int mappings = 0;
};

struct RangeAccess {
  vmm::Address address;
  size_t size;
  vmm::AccessRight right;
};

struct ImportMapping {
  vmm::MemoryHandle alias;
  size_t size;
  size_t offset;
  vmm::Flags flags;
  std::vector<RangeAccess> access{};  // in the order of NCCL's calls
  bool present = true;                // in the driver
};

struct ImportTable {
  std::mutex mutex;
  std::condition_variable changed;
  std::map<vmm::MemoryHandle, ImportedMemory> imports;  // by alias
  std::map<vmm::Address, ImportMapping> mappings;
  vmm::MemoryHandle last_alias = kAliasBits;
  uint32_t open_calls = 0;  // of NCCL, about imports
  bool closed = false;
  // Why NCCL's last import that is not in this table isn't.
  const char* why_not_followed = "NCCL has imported memory that is not of cuMemCreate";
  // An exporter's failure that lasts until one of the imports ends.
  std::string lasting_obstacle;
  std::map<uint64_t, links::PeerSocket> lenders;  // by exporter; from `release` to `map_again`
};

inline ImportTable& import_table() { return per_process<ImportTable>(); }

}  // namespace cwsnap::keep::imports
