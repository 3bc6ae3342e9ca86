// cuGetProcAddress, through which the CUDA runtime and NCCL find the driver's functions.
//
// Like the real one it returns addresses inside this library, never those of a preloaded library: the table below is
// bound at link time (-Bsymbolic-functions). One name may have several variants, and the caller's version chooses.
#include <cstdlib>
#include <cstring>

#include "gpu.h"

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
};

#define VARIANT(name, since, function) {#name, since, reinterpret_cast<void*>(function)}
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
    ANY_VERSION(cuCtxGetCurrent),
    ANY_VERSION(cuCtxGetDevice),
    ANY_VERSION(cuCtxSetCurrent),
    ANY_VERSION(cuCtxSynchronize),
    ANY_VERSION(cuDeviceGet),
    ANY_VERSION(cuDeviceGetAttribute),
    ANY_VERSION(cuDeviceGetUuid),
    ANY_VERSION(cuDevicePrimaryCtxGetState),
    ANY_VERSION(cuDevicePrimaryCtxRelease),
    ANY_VERSION(cuDevicePrimaryCtxRetain),
    ANY_VERSION(cuDriverGetVersion),
    ANY_VERSION(cuGetErrorName),
    ANY_VERSION(cuGetErrorString),
    ANY_VERSION(cuInit),
    ANY_VERSION(cuIpcCloseMemHandle),
    ANY_VERSION(cuIpcGetMemHandle),
    ANY_VERSION(cuLaunchHostFunc),
    ANY_VERSION(cuLaunchKernelEx),
    ANY_VERSION(cuMemAddressFree),
    ANY_VERSION(cuMemAddressReserve),
    ANY_VERSION(cuMemAlloc),
    ANY_VERSION(cuMemCreate),
    ANY_VERSION(cuMemExportToShareableHandle),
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
    ANY_VERSION(cuStreamIsCapturing),
    ANY_VERSION(cuStreamQuery),
};

}  // namespace

CUresult cuDriverGetVersion(int* to) {
  const char* const text = getenv("FAKE_CUDA_VERSION");
  *to = std::max(text ? atoi(text) : 0, gpu::kVersion);
  return CUDA_SUCCESS;
}

CUresult cuGetProcAddress_v2(const char* name, void** to, int version, cuuint64_t,
                             CUdriverProcAddressQueryResult* status) {
  int newest;
  cuDriverGetVersion(&newest);
  if (!name || !to || version > newest) return CUDA_ERROR_INVALID_VALUE;
  CUdriverProcAddressQueryResult result = CU_GET_PROC_ADDRESS_SYMBOL_NOT_FOUND;
  *to = nullptr;
  for (const Variant& variant : kVariants) {
    if (*to || strcmp(variant.name, name) != 0) continue;
    *to = version >= variant.since ? variant.address : nullptr;
    result = *to ? CU_GET_PROC_ADDRESS_SUCCESS : CU_GET_PROC_ADDRESS_VERSION_NOT_SUFFICIENT;
  }
  if (status) *status = result;
  return CUDA_SUCCESS;
}

CUresult cuGetProcAddress(const char* name, void** to, int version, cuuint64_t flags) {
  const CUresult result = cuGetProcAddress_v2(name, to, version, flags, nullptr);
  return result == CUDA_SUCCESS && !*to ? CUDA_ERROR_NOT_FOUND : result;
}
