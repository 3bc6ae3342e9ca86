// cuGetProcAddress, through which the CUDA runtime and NCCL find the driver's functions.
//
// Like the real one it returns addresses inside this library, never those of a preloaded library: the table below is
// bound at link time (-Bsymbolic-functions). One name may have several variants, and the caller's version chooses.
#include <cstdlib>
#include <cstring>

#include "gpu.h"
#include "graph_variants.h"

// cuda.h renames these to their second variants.
#undef cuGetProcAddress
#undef cuIpcOpenMemHandle

extern "C" {

CUresult cuGetProcAddress(const char* name, void** to, int version, cuuint64_t flags);

CUresult cuIpcOpenMemHandle(CUdeviceptr* to, CUipcMemHandle handle, unsigned flags) {
  return cuIpcOpenMemHandle_v2(to, handle, flags);
}

// Made up: a variant with other arguments, as a future driver may have. See FAKE_CUDA_VERSION.
CUresult cuMemImportFromShareableHandle_v2(void* fd, CUmemGenericAllocationHandle* to) {
  return cuMemImportFromShareableHandle(to, fd, CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR);
}
}

namespace {

struct Variant {
  const char* name;
  int since;  // the CUDA version that brought it
  void* address;
  void* per_thread = nullptr;  // for callers whose default stream is their thread's
};

#define VARIANT(name, since, function) {#name, since, reinterpret_cast<void*>(function)}
#define TWINS(name, since, function) \
  {#name, since, reinterpret_cast<void*>(function), reinterpret_cast<void*>(function##_ptsz)}
#define ANY_VERSION(name) {#name, 0, reinterpret_cast<void*>(name)}

// The newest variant of a name comes first.
const Variant kVariants[] = {
    VARIANT(cuGetProcAddress, 12000, cuGetProcAddress_v2),
    VARIANT(cuGetProcAddress, 11030, cuGetProcAddress),
    VARIANT(cuIpcOpenMemHandle, 11000, cuIpcOpenMemHandle_v2),
    VARIANT(cuIpcOpenMemHandle, 4010, cuIpcOpenMemHandle),
    VARIANT(cuMemImportFromShareableHandle, 99000, cuMemImportFromShareableHandle_v2),
    VARIANT(cuMemImportFromShareableHandle, 10020, cuMemImportFromShareableHandle),
    VARIANT(cuMulticastCreate, 12010, cuMulticastCreate),
    VARIANT(cuGraphAddDependencies, 12030, cuGraphAddDependencies_v2),
    VARIANT(cuGraphAddDependencies, 10000, cuGraphAddDependencies),
    VARIANT(cuGraphAddNode, 12030, cuGraphAddNode_v2),
    VARIANT(cuGraphAddNode, 12020, cuGraphAddNode),
    VARIANT(cuGraphExecUpdate, 12000, cuGraphExecUpdate_v2),
    VARIANT(cuGraphExecUpdate, 10020, cuGraphExecUpdate),
    VARIANT(cuGraphInstantiate, 11000, cuGraphInstantiate_v2),
    VARIANT(cuGraphInstantiate, 10000, cuGraphInstantiate),
    VARIANT(cuGraphInstantiateWithFlags, 11040, cuGraphInstantiateWithFlags),
    TWINS(cuGraphInstantiateWithParams, 12000, cuGraphInstantiateWithParams),
    TWINS(cuGraphLaunch, 10000, cuGraphLaunch),
    TWINS(cuStreamBeginCapture, 10010, cuStreamBeginCapture_v2),
    TWINS(cuStreamBeginCapture, 10000, cuStreamBeginCapture),
    TWINS(cuStreamBeginCaptureToGraph, 12030, cuStreamBeginCaptureToGraph),
    TWINS(cuStreamEndCapture, 10000, cuStreamEndCapture),
    TWINS(cuStreamGetCaptureInfo, 12030, cuStreamGetCaptureInfo_v3),
    TWINS(cuStreamGetCaptureInfo, 11030, cuStreamGetCaptureInfo_v2),
    TWINS(cuStreamGetCaptureInfo, 10010, cuStreamGetCaptureInfo),
    TWINS(cuStreamIsCapturing, 10000, cuStreamIsCapturing),
    VARIANT(cuStreamUpdateCaptureDependencies, 12030, cuStreamUpdateCaptureDependencies_v2),
    VARIANT(cuStreamUpdateCaptureDependencies, 11030, cuStreamUpdateCaptureDependencies),
    ANY_VERSION(cuCtxEnablePeerAccess),
    ANY_VERSION(cuCtxGetCurrent),
    ANY_VERSION(cuCtxGetDevice),
    ANY_VERSION(cuCtxSetCurrent),
    ANY_VERSION(cuCtxSynchronize),
    ANY_VERSION(cuDeviceCanAccessPeer),
    ANY_VERSION(cuDeviceGet),
    ANY_VERSION(cuDeviceGetAttribute),
    ANY_VERSION(cuDeviceGetCount),
    ANY_VERSION(cuDeviceGetUuid),
    ANY_VERSION(cuDevicePrimaryCtxGetState),
    ANY_VERSION(cuDevicePrimaryCtxRelease),
    ANY_VERSION(cuDevicePrimaryCtxRetain),
    ANY_VERSION(cuDriverGetVersion),
    ANY_VERSION(cuGetErrorName),
    ANY_VERSION(cuGetErrorString),
    ANY_VERSION(cuGraphAddChildGraphNode),
    ANY_VERSION(cuGraphAddEventRecordNode),
    ANY_VERSION(cuGraphChildGraphNodeGetGraph),
    ANY_VERSION(cuGraphClone),
    ANY_VERSION(cuGraphCreate),
    ANY_VERSION(cuGraphDestroy),
    ANY_VERSION(cuGraphExecChildGraphNodeSetParams),
    ANY_VERSION(cuGraphExecDestroy),
    ANY_VERSION(cuGraphGetNodes),
    ANY_VERSION(cuGraphNodeGetType),
    ANY_VERSION(cuGraphRetainUserObject),
    ANY_VERSION(cuInit),
    ANY_VERSION(cuIpcCloseMemHandle),
    ANY_VERSION(cuIpcGetMemHandle),
    ANY_VERSION(cuLaunchHostFunc),
    ANY_VERSION(cuLaunchKernelEx),
    ANY_VERSION(cuMemAddressFree),
    ANY_VERSION(cuMemAddressReserve),
    ANY_VERSION(cuMemAlloc),
    ANY_VERSION(cuMemAllocHost),
    ANY_VERSION(cuMemCreate),
    ANY_VERSION(cuMemExportToShareableHandle),
    ANY_VERSION(cuMemFreeHost),
    ANY_VERSION(cuMemGetAccess),
    ANY_VERSION(cuMemGetAddressRange),
    ANY_VERSION(cuMemGetAllocationGranularity),
    ANY_VERSION(cuMemGetAllocationPropertiesFromHandle),
    ANY_VERSION(cuMemGetHandleForAddressRange),
    ANY_VERSION(cuMemMap),
    ANY_VERSION(cuMemRelease),
    ANY_VERSION(cuMemRetainAllocationHandle),
    ANY_VERSION(cuMemSetAccess),
    ANY_VERSION(cuMemUnmap),
    ANY_VERSION(cuMemcpyDtoH),
    ANY_VERSION(cuMemcpyHtoD),
    ANY_VERSION(cuMemsetD8Async),
    ANY_VERSION(cuMulticastAddDevice),
    ANY_VERSION(cuMulticastBindMem),
    ANY_VERSION(cuMulticastGetGranularity),
    ANY_VERSION(cuMulticastUnbind),
    ANY_VERSION(cuPointerGetAttribute),
    ANY_VERSION(cuStreamCreate),
    ANY_VERSION(cuStreamDestroy),
    ANY_VERSION(cuStreamQuery),
    ANY_VERSION(cuStreamSynchronize),
    ANY_VERSION(cuThreadExchangeStreamCaptureMode),
    ANY_VERSION(cuUserObjectCreate),
    ANY_VERSION(cuUserObjectRelease),
};

}  // namespace

CUresult cuDriverGetVersion(int* to) {
  const char* const text = getenv("FAKE_CUDA_VERSION");
  *to = std::max(text ? atoi(text) : 0, gpu::kVersion);
  return CUDA_SUCCESS;
}

CUresult cuGetProcAddress_v2(const char* name, void** to, int version, cuuint64_t flags,
                             CUdriverProcAddressQueryResult* status) {
  int newest;
  cuDriverGetVersion(&newest);
  if (!name || !to || version > newest) return CUDA_ERROR_INVALID_VALUE;
  CUdriverProcAddressQueryResult result = CU_GET_PROC_ADDRESS_SYMBOL_NOT_FOUND;
  *to = nullptr;
  for (const Variant& variant : kVariants) {
    if (*to || strcmp(variant.name, name) != 0) continue;
    const bool per_thread = flags == CU_GET_PROC_ADDRESS_PER_THREAD_DEFAULT_STREAM && variant.per_thread;
    *to = version < variant.since ? nullptr : per_thread ? variant.per_thread : variant.address;
    result = *to ? CU_GET_PROC_ADDRESS_SUCCESS : CU_GET_PROC_ADDRESS_VERSION_NOT_SUFFICIENT;
  }
  if (status) *status = result;
  return CUDA_SUCCESS;
}

CUresult cuGetProcAddress(const char* name, void** to, int version, cuuint64_t flags) {
  const CUresult result = cuGetProcAddress_v2(name, to, version, flags, nullptr);
  return result == CUDA_SUCCESS && !*to ? CUDA_ERROR_NOT_FOUND : result;
}
