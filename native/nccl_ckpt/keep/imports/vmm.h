// Calls the driver's virtual memory management for our own threads, past our wrappers. Each call that makes or ends
// a handle or a mapping still goes through shared_objects.h, so that the sharing table stays true.
#pragma once

#include "../../driver/hooks.h"
#include "../../driver/shared_objects.h"

namespace cwsnap::keep::vmm {

using sharing::Address;
using sharing::CuResult;
using sharing::Driver;
using sharing::Flags;
using sharing::MemoryHandle;

constexpr CuResult kInvalidValue = 1;
constexpr int kFileDescriptor = 1;  // CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR
constexpr int kOnGpu = 1;           // CU_MEM_LOCATION_TYPE_DEVICE

struct MemoryLocation {  // CUmemLocation
  int type;
  int id;
};

struct AccessRight {  // CUmemAccessDesc
  MemoryLocation location;
  int flags;
};

// Converts to the driver's function, with the type that the receiver asks for.
struct NamedFunction {
  const char* name;

  template <typename... Arguments>
  operator Driver<Arguments...>() const {
    if (void* found = driver::function(name)) return reinterpret_cast<Driver<Arguments...>>(found);
    return [](Arguments...) { return kInvalidValue; };
  }

  template <typename... Arguments>
  CuResult operator()(Arguments... arguments) const {
    const Driver<Arguments...> function = *this;
    return function(arguments...);
  }
};

inline CuResult import_from(int fd, MemoryHandle* handle) {
  void* shareable = reinterpret_cast<void*>(intptr_t{fd});
  const NamedFunction real{"cuMemImportFromShareableHandle"};
  return sharing::import_memory_for_nccl(real, handle, shareable, kFileDescriptor);
}

// Only for memory that NCCL has exported before. The table counts that until it is freed.
inline CuResult export_again(MemoryHandle handle, int* fd) {
  return NamedFunction{"cuMemExportToShareableHandle"}(static_cast<void*>(fd), handle, kFileDescriptor, Flags{0});
}

inline CuResult retain(Address address, MemoryHandle* handle) {
  const NamedFunction real{"cuMemRetainAllocationHandle"};
  return sharing::retain_handle(real, handle, reinterpret_cast<void*>(address));
}

inline CuResult release(MemoryHandle handle) { return sharing::release_handle(NamedFunction{"cuMemRelease"}, handle); }

inline CuResult map(Address address, size_t size, size_t offset, MemoryHandle handle, Flags flags) {
  return sharing::map_memory(NamedFunction{"cuMemMap"}, address, size, offset, handle, flags);
}

inline CuResult unmap(Address address, size_t size) {
  return sharing::unmap_memory(NamedFunction{"cuMemUnmap"}, address, size);
}

inline CuResult set_access(Address address, size_t size, const AccessRight& right) {
  return NamedFunction{"cuMemSetAccess"}(address, size, &right, size_t{1});
}

inline bool is_on_gpu(MemoryHandle handle) {
  struct {  // CUmemAllocationProp
    int type;
    int handle_types;
    MemoryLocation location;
    uint64_t rest[2];
  } properties{};
  const NamedFunction get{"cuMemGetAllocationPropertiesFromHandle"};
  return !get(static_cast<void*>(&properties), handle) && properties.location.type == kOnGpu;
}

}  // namespace cwsnap::keep::vmm
