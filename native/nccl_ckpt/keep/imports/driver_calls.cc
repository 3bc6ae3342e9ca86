#include "driver_calls.h"

#include <algorithm>

#include "../../driver/sharing_table.h"
#include "../../real.h"
#include "../keep.h"
#include "exporter.h"
#include "import_table.h"

namespace cwsnap::keep::imports {
namespace {

// One call about imports. It begins once the table is open, and holds the mutex except within `unlocked`.
class ImportCall {
 public:
  ImportCall() : lock_(table.mutex) {
    table.changed.wait(lock_, [&] { return !table.closed; });
    ++table.open_calls;
  }

  ~ImportCall() {
    --table.open_calls;
    table.changed.notify_all();
  }

  template <typename Work>
  CuResult unlocked(Work work) {
    lock_.unlock();
    const CuResult result = work();
    lock_.lock();
    return result;
  }

  // Runs `work` with the driver's present handle.
  template <typename Work>
  CuResult with_real(MemoryHandle alias, Work work) {
    const auto found = table.imports.find(alias);
    if (found == table.imports.end() || !found->second.real) return vmm::kInvalidValue;
    return unlocked([&work, real = *found->second.real] { return work(real); });
  }

  CuResult end_if_unused(MemoryHandle alias) {
    const auto found = table.imports.find(alias);
    if (found == table.imports.end() || found->second.references || found->second.mappings) return 0;
    const auto real = found->second.real;
    table.imports.erase(found);
    table.lasting_obstacle.clear();
    return real ? unlocked([&] { return vmm::release(*real); }) : 0;
  }

  ImportTable& table = import_table();

 private:
  std::unique_lock<std::mutex> lock_;
};

// The mappings that overlap a range, as two iterators. Needs the mutex.
auto overlapping(ImportTable& table, Address address, size_t size) {
  auto first = table.mappings.upper_bound(address);
  if (first != table.mappings.begin())
    if (const auto before = std::prev(first); address - before->first < before->second.size) first = before;
  auto end = first;
  while (end != table.mappings.end() && end->first < address + size) ++end;
  return std::pair(first, end);
}

// Does not wait, so that a take holds up no call about the job's own memory.
bool touches_import(Address address, size_t size) {
  if (!wanted()) return false;
  ImportTable& table = import_table();
  const std::lock_guard lock(table.mutex);
  const auto [first, end] = overlapping(table, address, size);
  return first != end;
}

void note_access(ImportMapping& mapping, const RangeAccess& now) {
  const auto replaced = [&](const RangeAccess& old) {
    const auto [type, id] = old.right.location;
    const bool same_location = type == now.right.location.type && id == now.right.location.id;
    return same_location && old.address == now.address && old.size == now.size;
  };
  mapping.access.erase(std::remove_if(mapping.access.begin(), mapping.access.end(), replaced), mapping.access.end());
  mapping.access.push_back(now);
}

}  // namespace

CuResult on_export(Driver<void*, MemoryHandle, int, Flags> real, void* shareable, MemoryHandle handle, int type,
                   Flags flags) {
  const auto run = [&](MemoryHandle own) { return sharing::export_memory(real, shareable, own, type, flags); };
  if (!wanted()) return run(handle);
  if (is_alias(handle)) return ImportCall().with_real(handle, run);
  if (const CuResult failed = run(handle)) return failed;
  if (type == vmm::kFileDescriptor && sharing::called_by_nccl())
    exporter::note_export(handle, *static_cast<int*>(shareable));
  return 0;
}

CuResult on_import(Driver<MemoryHandle*, void*, int> real, MemoryHandle* handle, void* shareable, int type) {
  const auto run = [&] { return sharing::import_memory(real, handle, shareable, type); };
  if (!wanted() || !sharing::called_by_nccl()) return run();
  const bool is_descriptor = type == vmm::kFileDescriptor;
  const auto ticket = is_descriptor ? tickets::of(reinterpret_cast<intptr_t>(shareable)) : std::nullopt;
  cuda::find();  // NCCL imports before its first communicator is complete
  const Context context = cuda::current();
  ImportCall call;
  if (const CuResult failed = call.unlocked(run)) return failed;
  if (ticket) {
    const MemoryHandle alias = ++call.table.last_alias;
    call.table.imports[alias] = {*ticket, context, std::exchange(*handle, alias)};
  } else if (is_descriptor) {
    call.table.why_not_followed =
        "NCCL has imported host memory, a multicast object, or memory of a process without --keep-communicators";
  } else {
    call.table.why_not_followed = "NCCL has imported memory by a fabric handle, as over multi-node NVLink";
  }
  return 0;
}

CuResult on_retain(Driver<MemoryHandle*, void*> real, MemoryHandle* handle, void* pointer) {
  const auto address = reinterpret_cast<Address>(pointer);
  // Another library gets the driver's handle. The sharing table then shows a take that the import is still alive.
  if (!handle || !touches_import(address, 1) || !sharing::called_by_nccl())
    return sharing::retain_handle(real, handle, pointer);
  ImportCall call;
  const auto [mapping, end] = overlapping(call.table, address, 1);
  if (mapping == end) return vmm::kInvalidValue;
  *handle = mapping->second.alias;
  ++call.table.imports.at(*handle).references;
  return 0;
}

CuResult on_release(Driver<MemoryHandle> real, MemoryHandle handle) {
  if (!wanted() || !is_alias(handle)) return sharing::release_handle(real, handle);
  ImportCall call;
  const auto found = call.table.imports.find(handle);
  if (found == call.table.imports.end() || !found->second.references) return vmm::kInvalidValue;
  --found->second.references;
  return call.end_if_unused(handle);
}

CuResult on_properties(Driver<void*, MemoryHandle> real, void* properties, MemoryHandle handle) {
  const auto run = [&](MemoryHandle own) { return real(properties, own); };
  return wanted() && is_alias(handle) ? ImportCall().with_real(handle, run) : run(handle);
}

CuResult on_map(Driver<Address, size_t, size_t, MemoryHandle, Flags> real, Address address, size_t size, size_t offset,
                MemoryHandle handle, Flags flags) {
  const auto run = [&](MemoryHandle own) { return sharing::map_memory(real, address, size, offset, own, flags); };
  if (!wanted() || !is_alias(handle)) return run(handle);
  ImportCall call;
  const auto found = call.table.imports.find(handle);
  if (found == call.table.imports.end()) return vmm::kInvalidValue;
  ++found->second.mappings;  // first, so that the import outlives the call
  const CuResult failed = call.with_real(handle, run);
  if (failed) {
    --found->second.mappings;
    call.end_if_unused(handle);
  } else {
    call.table.mappings[address] = {handle, size, offset, flags};
  }
  return failed;
}

CuResult on_unmap(Driver<Address, size_t> real, Address address, size_t size) {
  const auto run = [&] { return sharing::unmap_memory(real, address, size); };
  if (!touches_import(address, size)) return run();
  ImportCall call;
  // They go before the call, because afterwards another thread may map at the same address.
  std::map<Address, ImportMapping> ending;
  for (auto [mapping, end] = overlapping(call.table, address, size); mapping != end;)
    ending.insert(call.table.mappings.extract(mapping++));
  if (const CuResult failed = call.unlocked(run)) {
    call.table.mappings.merge(ending);
    return failed;
  }
  for (const auto& [start, mapping] : ending) {
    --call.table.imports.at(mapping.alias).mappings;
    call.end_if_unused(mapping.alias);
  }
  return 0;
}

CuResult on_access(Driver<Address, size_t, const void*, size_t> real, Address address, size_t size, const void* rights,
                   size_t count) {
  const auto run = [&] { return sharing::set_access(real, address, size, rights, count); };
  if (!touches_import(address, size)) return run();
  ImportCall call;
  if (const CuResult failed = call.unlocked(run)) return failed;
  for (auto [mapping, end] = overlapping(call.table, address, size); mapping != end; ++mapping) {
    const Address from = std::max(address, mapping->first);
    const Address to = std::min(address + size, mapping->first + mapping->second.size);
    for (size_t i = 0; i < count; ++i)
      note_access(mapping->second, {from, to - from, static_cast<const vmm::AccessRight*>(rights)[i]});
  }
  return 0;
}

}  // namespace cwsnap::keep::imports
