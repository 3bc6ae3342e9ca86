#include "shared_objects.h"

#include <pthread.h>

#include <atomic>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <vector>

#include "../keep/imports/vmm.h"
#include "../loaded_code.h"
#include "../real.h"
#include "hooks.h"
#include "sharing_table.h"

namespace cwsnap::sharing {
namespace {

using Guard = std::lock_guard<std::mutex>;

constexpr int kFabricHandle = 8;  // CU_MEM_HANDLE_TYPE_FABRIC

std::atomic<uint64_t> last_allocation;
std::atomic<bool> fabric_used;

// Memory of cuMemCreate or of an import. Private memory is followed too: it may be exported after it was
// mapped.
struct Allocation {
  const uint64_t number = ++last_allocation;
  Address address = 0;  // of its oldest mapping, or of one that has ended
  std::vector<std::unique_ptr<Counted>> shared;
  std::optional<Context> imported_by_nccl_in;
  std::set<int> gpus;  // that were ever given access to it

  // Counts once for each way and library, however often the memory is exported.
  void share(std::unique_ptr<Counted> counted) {
    for (const auto& earlier : shared)
      if (earlier->has_row_of(*counted)) return;
    shared.push_back(std::move(counted));
  }
};

struct HandleEntry {
  std::shared_ptr<Allocation> allocation;
  int references;
};

struct MappingEntry {
  size_t size;
  std::shared_ptr<Allocation> allocation;
};

// How an object is known to the call that ends it. The same number can mean one of each.
enum class Lifetime { until_freed, until_closed, until_destroyed, endpoint, until_disabled };
using ObjectKey = std::pair<Lifetime, uint64_t>;

struct Objects {
  std::mutex mutex;
  std::map<MemoryHandle, HandleEntry> handles;
  std::map<Address, MappingEntry> mappings;
  // Several for one key: IPC memory that is opened twice has one address, and must be closed twice.
  std::multimap<ObjectKey, std::unique_ptr<Counted>> others;
};

std::atomic<Objects*> all_objects;

// Never destroyed: jobs call the driver from exit handlers.
Objects& objects() {
  if (!all_objects) {
    Objects* none = nullptr;
    auto* made = new Objects;
    if (!all_objects.compare_exchange_strong(none, made)) delete made;
  }
  return *all_objects;
}

__attribute__((constructor)) void forget_in_forked_children() {
  pthread_atfork(nullptr, nullptr, [] {
    all_objects = nullptr;
    clear_table();
  });
}

// A handle that we don't know yet is from cuMemCreate, which we need not watch.
std::shared_ptr<Allocation> allocation_of(Objects& self, MemoryHandle handle) {
  HandleEntry& entry = self.handles[handle];
  if (!entry.allocation) entry = {std::make_shared<Allocation>(), 1};
  return entry.allocation;
}

bool has_mapping(const Objects& self, MappedAllocation allocation) {
  const auto mapping = self.mappings.find(allocation.address);
  return mapping != self.mappings.end() && mapping->second.allocation->number == allocation.number;
}

void add_reference(Objects& self, MemoryHandle handle, std::shared_ptr<Allocation> allocation) {
  HandleEntry& entry = self.handles[handle];
  entry.allocation = std::move(allocation);
  ++entry.references;
}

template <typename Call>
CuResult make_handle(std::unique_ptr<Counted> counted, const MemoryHandle* handle, Call call,
                     std::optional<Context> imported_by_nccl_in = {}) {
  auto allocation = std::make_shared<Allocation>();
  allocation->imported_by_nccl_in = imported_by_nccl_in;
  allocation->share(std::move(counted));
  if (const CuResult failed = call()) return failed;
  const Guard guard(objects().mutex);
  add_reference(objects(), *handle, std::move(allocation));
  return 0;
}

// `number` is asked after the call, which may have set it.
template <typename Number, typename Call>
CuResult make_object(Kind kind, Lifetime lifetime, Number number, Call call) {
  auto counted = std::make_unique<Counted>(kind);
  if (const CuResult failed = call()) return failed;
  const ObjectKey key{lifetime, number()};
  Objects& self = objects();
  const Guard guard(self.mutex);
  // A second export of an object ends together with the first.
  const bool each_ends_alone = lifetime == Lifetime::until_closed || lifetime == Lifetime::until_disabled;
  if (each_ends_alone || !self.others.count(key)) self.others.emplace(key, std::move(counted));
  return 0;
}

// The entry goes before the call, because afterwards another thread may get the same number.
template <typename Call>
CuResult end_object(const ObjectKey& key, Call call) {
  Objects& self = objects();
  std::unique_lock lock(self.mutex);
  auto entry = self.others.extract(key);
  lock.unlock();
  const CuResult failed = call();
  if (failed && entry) {
    lock.lock();
    self.others.insert(std::move(entry));
  }
  return failed;
}

uint64_t number_of(Object object) { return reinterpret_cast<uintptr_t>(object); }

// The driver exports the whole allocation for an address within it, and cuMemFree gets its start.
Address start_of_allocation(Address address) {
  const auto get_range =
      reinterpret_cast<Driver<Address*, size_t*, Address>>(driver::function("cuMemGetAddressRange_v2"));
  Address start = 0;
  size_t size = 0;
  return get_range && !get_range(&start, &size, address) ? start : address;
}

}  // namespace

CuResult import_memory(Driver<MemoryHandle*, void*, int> real, MemoryHandle* handle, void* shareable,
                       int type) {
  auto counted = std::make_unique<Counted>(Kind::imported);
  const auto call = [&] { return real(handle, shareable, type); };
  if (!counted->by_nccl()) return make_handle(std::move(counted), handle, call);
  if (type == kFabricHandle) fabric_used = true;
  cuda::find();  // NCCL imports before its first communicator is complete
  return make_handle(std::move(counted), handle, call, cuda::current());
}

CuResult import_memory_for_nccl(Driver<MemoryHandle*, void*, int> real, MemoryHandle* handle, void* shareable,
                                int type) {
  auto counted = std::make_unique<Counted>(Kind::imported, path_of(nccl_symbol("ncclGetErrorString")), true);
  return make_handle(std::move(counted), handle, [&] { return real(handle, shareable, type); }, cuda::current());
}

std::map<uint64_t, NcclImport> imports_of_nccl() {
  std::map<uint64_t, NcclImport> imports;
  const auto import_of = [&](const Allocation& allocation) -> NcclImport& {
    imports[allocation.number].context = *allocation.imported_by_nccl_in;
    return imports[allocation.number];
  };
  const Guard guard(objects().mutex);
  for (const auto& [address, mapping] : objects().mappings)
    if (mapping.allocation->imported_by_nccl_in) import_of(*mapping.allocation).mappings[address] = mapping.size;
  for (const auto& [handle, entry] : objects().handles)
    for (int i = 0; entry.allocation->imported_by_nccl_in && i < entry.references; ++i)
      import_of(*entry.allocation).references.push_back(handle);
  return imports;
}

bool nccl_uses_fabric() { return fabric_used; }

CuResult create_multicast(Driver<MemoryHandle*, const void*> real, MemoryHandle* handle,
                          const void* properties) {
  auto counted = std::make_unique<Counted>(Kind::multicast);
  return make_handle(std::move(counted), handle, [&] { return real(handle, properties); });
}

CuResult export_memory(Driver<void*, MemoryHandle, int, Flags> real, void* shareable, MemoryHandle handle,
                       int type, Flags flags) {
  auto counted = std::make_unique<Counted>(Kind::exported);
  if (const CuResult failed = real(shareable, handle, type, flags)) return failed;
  const Guard guard(objects().mutex);
  allocation_of(objects(), handle)->share(std::move(counted));
  return 0;
}

CuResult retain_handle(Driver<MemoryHandle*, void*> real, MemoryHandle* handle, void* pointer) {
  if (const CuResult failed = real(handle, pointer)) return failed;
  Objects& self = objects();
  const Guard guard(self.mutex);
  const Address address = number_of(pointer);
  auto mapping = self.mappings.upper_bound(address);
  if (mapping == self.mappings.begin()) return 0;
  --mapping;
  if (address - mapping->first < mapping->second.size)
    add_reference(self, *handle, mapping->second.allocation);
  return 0;
}

CuResult release_handle(Driver<MemoryHandle> real, MemoryHandle handle) {
  Objects& self = objects();
  std::unique_lock lock(self.mutex);
  // Stays in the table until we return, while the number is free for another thread at once.
  std::shared_ptr<Allocation> allocation;
  if (const auto entry = self.handles.find(handle); entry != self.handles.end()) {
    allocation = entry->second.allocation;
    if (!--entry->second.references) self.handles.erase(entry);
  }
  lock.unlock();
  const CuResult failed = real(handle);
  lock.lock();
  if (failed && allocation) add_reference(self, handle, allocation);
  return failed;
}

CuResult map_memory(Driver<Address, size_t, size_t, MemoryHandle, Flags> real, Address address, size_t size,
                    size_t offset, MemoryHandle handle, Flags flags) {
  // Whoever imports memory through a function that we don't know comes here to use it.
  driver::check_linked_functions();
  if (const CuResult failed = real(address, size, offset, handle, flags)) return failed;
  Objects& self = objects();
  const Guard guard(self.mutex);
  const auto allocation = allocation_of(self, handle);
  if (!has_mapping(self, {allocation->number, allocation->address})) allocation->address = address;
  self.mappings[address] = {size, allocation};
  return 0;
}

std::optional<MappedAllocation> mapped_allocation(MemoryHandle handle) {
  Objects& self = objects();
  const Guard guard(self.mutex);
  const auto entry = self.handles.find(handle);
  if (entry == self.handles.end()) return {};
  const MappedAllocation found{entry->second.allocation->number, entry->second.allocation->address};
  return has_mapping(self, found) ? std::optional(found) : std::nullopt;
}

bool is_mapped(MappedAllocation allocation) {
  const Guard guard(objects().mutex);
  return has_mapping(objects(), allocation);
}

// One call may end several mappings, but never a part of one.
CuResult unmap_memory(Driver<Address, size_t> real, Address address, size_t size) {
  Objects& self = objects();
  std::map<Address, MappingEntry> ending;
  std::unique_lock lock(self.mutex);
  auto mapping = self.mappings.lower_bound(address);
  while (mapping != self.mappings.end() && mapping->first - address < size)
    ending.insert(self.mappings.extract(mapping++));
  lock.unlock();
  const CuResult failed = real(address, size);
  lock.lock();
  if (failed) self.mappings.merge(ending);
  return failed;
}

CuResult set_access(Driver<Address, size_t, const void*, size_t> real, Address address, size_t size,
                    const void* rights, size_t count) {
  if (const CuResult failed = real(address, size, rights, count)) return failed;
  const auto* const first = static_cast<const keep::vmm::AccessRight*>(rights);
  std::vector<std::shared_ptr<Allocation>> on_several_gpus;
  Objects& self = objects();
  std::unique_lock lock(self.mutex);
  // The range consists of whole mappings.
  for (auto mapping = self.mappings.lower_bound(address);
       mapping != self.mappings.end() && mapping->first - address < size; ++mapping) {
    const auto& allocation = mapping->second.allocation;
    for (const auto* right = first; right < first + count; ++right)
      if (right->location.type == keep::vmm::kOnGpu && right->flags) allocation->gpus.insert(right->location.id);
    if (allocation->gpus.size() > 1) on_several_gpus.push_back(allocation);
  }
  for (const auto& allocation : on_several_gpus) {
    lock.unlock();  // finding the caller takes the loader's lock
    auto counted = std::make_unique<Counted>(Kind::peer);
    lock.lock();
    allocation->share(std::move(counted));
  }
  return 0;
}

CuResult enable_peer(Driver<Object, unsigned> real, Object context, unsigned flags) {
  const auto number = [&] { return number_of(context); };
  return make_object(Kind::peer, Lifetime::until_disabled, number, [&] { return real(context, flags); });
}

CuResult disable_peer(Driver<Object> real, Object context) {
  return end_object({Lifetime::until_disabled, number_of(context)}, [&] { return real(context); });
}

CuResult export_ipc_memory(Driver<IpcHandle*, Address> real, IpcHandle* handle, Address address) {
  const auto start = [&] { return start_of_allocation(address); };
  return make_object(Kind::ipc_exported, Lifetime::until_freed, start, [&] { return real(handle, address); });
}

CuResult open_ipc_memory(Driver<Address*, IpcHandle, unsigned> real, Address* address, IpcHandle handle,
                         unsigned flags) {
  const auto opened = [&] { return *address; };
  return make_object(Kind::ipc_imported, Lifetime::until_closed, opened,
                     [&] { return real(address, handle, flags); });
}

CuResult close_ipc_memory(Driver<Address> real, Address address) {
  return end_object({Lifetime::until_closed, address}, [&] { return real(address); });
}

CuResult allocate_managed(Driver<Address*, size_t, unsigned> real, Address* address, size_t size,
                          unsigned flags) {
  const auto allocated = [&] { return *address; };
  return make_object(Kind::managed, Lifetime::until_freed, allocated,
                     [&] { return real(address, size, flags); });
}

CuResult free_memory(Driver<Address> real, Address address) {
  return end_object({Lifetime::until_freed, address}, [&] { return real(address); });
}

CuResult export_ipc_event(Driver<IpcHandle*, Object> real, IpcHandle* handle, Object event) {
  const auto number = [&] { return number_of(event); };
  return make_object(Kind::ipc_event, Lifetime::until_destroyed, number, [&] { return real(handle, event); });
}

CuResult open_ipc_event(Driver<Object*, IpcHandle> real, Object* event, IpcHandle handle) {
  const auto number = [&] { return number_of(*event); };
  return make_object(Kind::ipc_event, Lifetime::until_destroyed, number, [&] { return real(event, handle); });
}

CuResult export_pool(Driver<void*, Object, int, Flags> real, void* shareable, Object pool, int type,
                     Flags flags) {
  const auto number = [&] { return number_of(pool); };
  const auto call = [&] { return real(shareable, pool, type, flags); };
  return make_object(Kind::exported, Lifetime::until_destroyed, number, call);
}

CuResult import_pool(Driver<Object*, void*, int, Flags> real, Object* pool, void* shareable, int type,
                     Flags flags) {
  const auto number = [&] { return number_of(*pool); };
  const auto call = [&] { return real(pool, shareable, type, flags); };
  return make_object(Kind::imported, Lifetime::until_destroyed, number, call);
}

CuResult import_external(Driver<Object*, const void*> real, Object* object, const void* description) {
  const auto number = [&] { return number_of(*object); };
  return make_object(Kind::imported, Lifetime::until_destroyed, number,
                     [&] { return real(object, description); });
}

CuResult destroy_object(Driver<Object> real, Object object) {
  return end_object({Lifetime::until_destroyed, number_of(object)}, [&] { return real(object); });
}

CuResult create_endpoint(Driver<uint32_t, const void*> real, uint32_t id, const void* properties) {
  const auto number = [&] { return id; };
  return make_object(Kind::exported, Lifetime::endpoint, number, [&] { return real(id, properties); });
}

CuResult import_endpoint(Driver<uint32_t, const void*, int> real, uint32_t id, const void* shareable,
                         int type) {
  const auto number = [&] { return id; };
  return make_object(Kind::imported, Lifetime::endpoint, number, [&] { return real(id, shareable, type); });
}

CuResult destroy_endpoint(Driver<uint32_t> real, uint32_t id) {
  return end_object({Lifetime::endpoint, id}, [&] { return real(id); });
}

}  // namespace cwsnap::sharing
