#include "dmabufs.h"

#include <type_traits>
#include <utility>

#include "../../nccl_net/rdma/dmabuf.h"
#include "../abi.h"
#include "../driver/hooks.h"
#include "keep.h"

namespace cwsnap::sharing {
namespace {

constexpr int kRangeAsDmabuf = 1;  // CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD

// NCCL registers each dma-buf in the call after its export.
thread_local int last_dmabuf = -1;
thread_local rdma::DmabufOrigin last_dmabuf_origin;

// Not through real.h, which finds the driver only after the first communicator has been made.
template <typename... Arguments>
CuResult call_for_dmabuf(const char* name, Arguments... arguments) {
  constexpr CuResult kNoSuchFunction = 500;
  const auto function = reinterpret_cast<Driver<Arguments...>>(driver::function(name));
  return function ? function(arguments...) : kNoSuchFunction;
}

}  // namespace

CuResult export_range(Driver<void*, Address, size_t, int, Flags> real, void* handle, Address address, size_t size,
                      int type, Flags flags) {
  const CuResult result = real(handle, address, size, type, flags);
  last_dmabuf = -1;
  if (result || type != kRangeAsDmabuf || !keep::wanted()) return result;
  last_dmabuf_origin = {nullptr, address, size, flags};
  if (!call_for_dmabuf("cuCtxGetCurrent", &last_dmabuf_origin.context)) last_dmabuf = *static_cast<int*>(handle);
  return result;
}

CW_EXPORT bool cwsnapFindDmabuf(int fd, rdma::DmabufOrigin* found) {
  *found = last_dmabuf_origin;
  return std::exchange(last_dmabuf, -1) == fd && found->context;
}

// The caller is the plugin's own thread, which has no other use for a context.
CW_EXPORT int cwsnapExportDmabuf(const rdma::DmabufOrigin* origin, int* fd) {
  if (const CuResult failed = call_for_dmabuf("cuCtxSetCurrent", origin->context)) return failed;
  return call_for_dmabuf("cuMemGetHandleForAddressRange", fd, origin->address, origin->size, kRangeAsDmabuf,
                         origin->flags);
}

static_assert(std::is_same_v<decltype(cwsnapFindDmabuf), rdma::FindDmabuf>);
static_assert(std::is_same_v<decltype(cwsnapExportDmabuf), rdma::ExportDmabuf>);

}  // namespace cwsnap::sharing
