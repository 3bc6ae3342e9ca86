// Remembers how NCCL has exported GPU memory as a dma-buf, and repeats that for our net plugin, which closes its
// dma-bufs for a take (native/nccl_net/rdma/dmabuf.h).
#pragma once

#include "../driver/shared_objects.h"

namespace cwsnap::sharing {

// Runs around cuMemGetHandleForAddressRange.
CuResult export_range(Driver<void*, Address, size_t, int, Flags>, void* handle, Address, size_t size, int type, Flags);

}  // namespace cwsnap::sharing
