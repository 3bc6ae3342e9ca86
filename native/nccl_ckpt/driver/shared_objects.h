// Follows each object that a process shares with others, from the driver's call that makes it to the call
// that ends it. Each function here takes the driver's function, calls it, and returns its result.
//
// Invariant: an object is in the sharing table from before the driver makes it until after the driver has
// ended it. So a take that reads the table of a locked process misses nothing. No lock is held while the
// driver is called, since its calls wait for other threads and processes.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <vector>

#include "../abi.h"

namespace cwsnap::sharing {

// The types of cuda.h, as far as the calling convention needs them.
using CuResult = int;
using Address = uint64_t;       // CUdeviceptr
using MemoryHandle = uint64_t;  // CUmemGenericAllocationHandle
using Object = void*;           // an event, a memory pool, external memory or an external semaphore
using Flags = unsigned long long;
struct IpcHandle {
  char bytes[64];
};

template <typename... Arguments>
using Driver = CuResult (*)(Arguments...);

// Virtual memory management. Memory lives until its handle is released and its last mapping is gone.
CuResult import_memory(Driver<MemoryHandle*, void*, int>, MemoryHandle*, void* shareable, int type);
CuResult export_memory(Driver<void*, MemoryHandle, int, Flags>, void* shareable, MemoryHandle, int type,
                       Flags);
CuResult create_multicast(Driver<MemoryHandle*, const void*>, MemoryHandle*, const void* properties);
CuResult retain_handle(Driver<MemoryHandle*, void*>, MemoryHandle*, void* address);
CuResult release_handle(Driver<MemoryHandle>, MemoryHandle);
CuResult map_memory(Driver<Address, size_t, size_t, MemoryHandle, Flags>, Address, size_t size, size_t offset,
                    MemoryHandle, Flags);
CuResult unmap_memory(Driver<Address, size_t>, Address, size_t size);

// Memory that a second GPU of this process can reach: by the rights of its mappings, or by peer access.
CuResult set_access(Driver<Address, size_t, const void*, size_t>, Address, size_t size, const void* rights,
                    size_t count);
CuResult enable_peer(Driver<Object, unsigned>, Object context, unsigned flags);
CuResult disable_peer(Driver<Object>, Object context);

// An import that one of our threads makes in NCCL's place.
CuResult import_memory_for_nccl(Driver<MemoryHandle*, void*, int>, MemoryHandle*, void* shareable, int type);

// What keeps one of NCCL's imports alive.
struct NcclImport {
  Context context;
  std::map<Address, size_t> mappings;
  std::vector<MemoryHandle> references;  // each must be released once
};
std::map<uint64_t, NcclImport> imports_of_nccl();  // by the allocation's number
// Whether NCCL has ever imported by a fabric handle, which it does only for multi-node NVLink.
bool nccl_uses_fabric();

// Unlike a handle or an address, the number never comes to mean other memory.
struct MappedAllocation {
  uint64_t number;
  Address address;
};
// Returns nothing if the memory is not mapped.
std::optional<MappedAllocation> mapped_allocation(MemoryHandle);
bool is_mapped(MappedAllocation);

// Legacy IPC, and managed memory.
CuResult export_ipc_memory(Driver<IpcHandle*, Address>, IpcHandle*, Address);
CuResult open_ipc_memory(Driver<Address*, IpcHandle, unsigned>, Address*, IpcHandle, unsigned flags);
CuResult close_ipc_memory(Driver<Address>, Address);
CuResult allocate_managed(Driver<Address*, size_t, unsigned>, Address*, size_t size, unsigned flags);
CuResult free_memory(Driver<Address>, Address);
CuResult export_ipc_event(Driver<IpcHandle*, Object>, IpcHandle*, Object);
CuResult open_ipc_event(Driver<Object*, IpcHandle>, Object*, IpcHandle);

// Memory pools, and the memory and semaphores of other APIs.
CuResult export_pool(Driver<void*, Object, int, Flags>, void* shareable, Object, int type, Flags);
CuResult import_pool(Driver<Object*, void*, int, Flags>, Object*, void* shareable, int type, Flags);
CuResult import_external(Driver<Object*, const void*>, Object*, const void* description);
CuResult destroy_object(Driver<Object>, Object);

// Logical endpoints: memory that GPUs of other nodes reach over NVLink.
CuResult create_endpoint(Driver<uint32_t, const void*>, uint32_t id, const void* properties);
CuResult import_endpoint(Driver<uint32_t, const void*, int>, uint32_t id, const void* shareable, int type);
CuResult destroy_endpoint(Driver<uint32_t>, uint32_t id);

}  // namespace cwsnap::sharing
