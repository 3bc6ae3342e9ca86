// Follows NCCL's exports, imports, mappings and access rights, in a job that keeps its communicators. All other
// calls go on to shared_objects.h unchanged. Each function takes the driver's, as those do.
#pragma once

#include "vmm.h"

namespace cwsnap::keep::imports {

using vmm::Address;
using vmm::CuResult;
using vmm::Driver;
using vmm::Flags;
using vmm::MemoryHandle;

CuResult on_export(Driver<void*, MemoryHandle, int, Flags>, void* shareable, MemoryHandle, int type, Flags);
CuResult on_import(Driver<MemoryHandle*, void*, int>, MemoryHandle*, void* shareable, int type);
CuResult on_retain(Driver<MemoryHandle*, void*>, MemoryHandle*, void* address);
CuResult on_release(Driver<MemoryHandle>, MemoryHandle);
CuResult on_properties(Driver<void*, MemoryHandle>, void* properties, MemoryHandle);
CuResult on_map(Driver<Address, size_t, size_t, MemoryHandle, Flags>, Address, size_t size, size_t offset, MemoryHandle,
                Flags);
CuResult on_unmap(Driver<Address, size_t>, Address, size_t size);
CuResult on_access(Driver<Address, size_t, const void*, size_t>, Address, size_t size, const void* rights,
                   size_t count);

}  // namespace cwsnap::keep::imports
