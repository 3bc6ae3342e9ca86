// The calls of cuda.h that NCCL, torch and libcwnccl.so make.
#include <cuda_runtime_api.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstring>
#include <map>
#include <mutex>
#include <string>

#include "gpu.h"

namespace {

constexpr size_t kGranularity = 2 << 20;
constexpr int kReserved = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;

// Physical memory lives while it is mapped, or its handle was handed out more often than released.
using Reference = std::shared_ptr<gpu::Physical>;
std::mutex handles_mutex;
auto& handles = *new std::multimap<CUmemGenericAllocationHandle, Reference>;

CUmemGenericAllocationHandle handle_for(const Reference& physical) {
  const std::lock_guard lock(handles_mutex);
  return handles.emplace(reinterpret_cast<uintptr_t>(physical.get()), physical)->first;
}

Reference reference_of(CUmemGenericAllocationHandle handle) {
  const std::lock_guard lock(handles_mutex);
  return handles.find(handle)->second;
}

CUmemAllocationProp on_device() {
  CUmemAllocationProp properties{};
  properties.location.type = CU_MEM_LOCATION_TYPE_DEVICE;
  return properties;
}

constexpr char kMulticastName[] = "fake-gpu-multicast";

bool is_multicast(int fd) {
  char target[64] = "";
  const std::string link = "/proc/self/fd/" + std::to_string(fd);
  return readlink(link.c_str(), target, sizeof(target) - 1) > 0 && strstr(target, kMulticastName);
}

// The content of a CUipcMemHandle.
struct IpcHandle {
  pid_t pid;
  int fd;
  size_t bytes;
};

CUcontext context_of(int device) { return reinterpret_cast<CUcontext>(intptr_t{device} + 1); }
void* pointer(CUdeviceptr address) { return reinterpret_cast<void*>(address); }

template <typename T>
CUresult reply(T* to, std::common_type_t<T> value) {
  if (to) *to = value;
  return CUDA_SUCCESS;
}

}  // namespace

CUresult cuGetErrorName(CUresult, const char** to) { return reply(to, "CUDA_ERROR_OF_THE_STAND_IN"); }
CUresult cuGetErrorString(CUresult, const char** to) { return reply(to, "an error of the stand-in for CUDA"); }

// Devices and contexts.

CUresult cuDeviceGet(CUdevice* to, int number) { return reply(to, number); }
CUresult cuDeviceGetAttribute(int* to, CUdevice_attribute which, CUdevice) {
  return reply(to, gpu::attribute(which));
}
CUresult cuDeviceGetUuid(CUuuid* to, CUdevice device) {
  CUuuid uuid{};
  uuid.bytes[15] = static_cast<char>(device + 1);
  return reply(to, uuid);
}
CUresult cuDevicePrimaryCtxRetain(CUcontext* to, CUdevice device) { return reply(to, context_of(device)); }
CUresult cuDevicePrimaryCtxRelease(CUdevice) { return CUDA_SUCCESS; }
CUresult cuDevicePrimaryCtxGetState(CUdevice, unsigned* flags, int* active) {
  *flags = 0;
  return reply(active, 1);
}
CUresult cuCtxGetCurrent(CUcontext* to) { return reply(to, context_of(gpu::current)); }
CUresult cuCtxSetCurrent(CUcontext context) {
  return reply(&gpu::current, static_cast<int>(reinterpret_cast<intptr_t>(context)) - 1);
}
CUresult cuCtxGetDevice(CUdevice* to) {
  return gpu::current < 0 ? CUDA_ERROR_INVALID_CONTEXT : reply(to, gpu::current);
}
CUresult cuCtxSynchronize() {
  if (gpu::current < 0) return CUDA_ERROR_INVALID_CONTEXT;
  gpu::enter();
  gpu::wait_for_all_streams();
  return CUDA_SUCCESS;
}
CUresult cuStreamCreate(CUstream* to, unsigned) {
  static std::atomic<uintptr_t> last{1 << 30};  // above the runtime's
  gpu::enter();
  return reply(to, reinterpret_cast<CUstream>(last += 16));
}
CUresult cuStreamDestroy(CUstream) { return CUDA_SUCCESS; }
CUresult cuStreamQuery(CUstream stream) { return *gpu::mark(stream) ? CUDA_SUCCESS : CUDA_ERROR_NOT_READY; }
CUresult cuLaunchHostFunc(CUstream stream, CUhostFn function, void* argument) {
  return static_cast<CUresult>(cudaLaunchHostFunc(stream, function, argument));
}
CUresult cuStreamIsCapturing(CUstream, CUstreamCaptureStatus* to) {
  return reply(to, CU_STREAM_CAPTURE_STATUS_NONE);
}

// Only NCCL launches through the driver. It passes one buffer of arguments.
CUresult cuLaunchKernelEx(const CUlaunchConfig* config, CUfunction, void**, void** extra) {
  gpu::enter();
  if (!extra || extra[0] != CU_LAUNCH_PARAM_BUFFER_POINTER) return CUDA_ERROR_NOT_SUPPORTED;
  gpu::enqueue(config->hStream, gpu::nccl_kernel(extra[1]));
  return CUDA_SUCCESS;
}

// Virtual memory management.

CUresult cuMemGetAllocationGranularity(size_t* to, const CUmemAllocationProp*, CUmemAllocationGranularity_flags) {
  return reply(to, kGranularity);
}

CUresult cuMemCreate(CUmemGenericAllocationHandle* to, size_t bytes, const CUmemAllocationProp* properties,
                     unsigned long long) {
  gpu::enter();
  const auto physical = std::make_shared<gpu::Physical>(memfd_create("fake-gpu-memory", MFD_CLOEXEC), *properties);
  if (ftruncate(physical->fd, static_cast<off_t>(bytes))) return CUDA_ERROR_OUT_OF_MEMORY;
  return reply(to, handle_for(physical));
}

CUresult cuMemRelease(CUmemGenericAllocationHandle handle) {
  gpu::enter();
  const std::lock_guard lock(handles_mutex);
  return handles.extract(handle) ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

CUresult cuMemAddressReserve(CUdeviceptr* to, size_t bytes, size_t, CUdeviceptr, unsigned long long) {
  gpu::enter();
  char* const wide = static_cast<char*>(mmap(nullptr, bytes + kGranularity, PROT_NONE, kReserved, -1, 0));
  if (wide == MAP_FAILED) return CUDA_ERROR_OUT_OF_MEMORY;
  const size_t skipped = -reinterpret_cast<uintptr_t>(wide) % kGranularity;
  munmap(wide, skipped);
  munmap(wide + skipped + bytes, kGranularity - skipped);
  return reply(to, reinterpret_cast<uintptr_t>(wide + skipped));
}

CUresult cuMemAddressFree(CUdeviceptr address, size_t bytes) {
  gpu::enter();
  return munmap(pointer(address), bytes) ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

CUresult cuMemMap(CUdeviceptr address, size_t bytes, size_t offset, CUmemGenericAllocationHandle handle,
                  unsigned long long) {
  gpu::enter();
  const Reference physical = reference_of(handle);
  if (mmap(pointer(address), bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, physical->fd,
           static_cast<off_t>(offset)) == MAP_FAILED)
    return CUDA_ERROR_INVALID_VALUE;
  gpu::add({address, bytes, physical->properties.location.type != CU_MEM_LOCATION_TYPE_DEVICE, physical});
  return CUDA_SUCCESS;
}

CUresult cuMemUnmap(CUdeviceptr address, size_t bytes) {
  gpu::enter();
  for (size_t done = 0; done < bytes;) {
    const auto mapping = gpu::remove(pointer(address + done));
    if (!mapping) return CUDA_ERROR_INVALID_VALUE;
    done += mapping->bytes;
  }
  mmap(pointer(address), bytes, PROT_NONE, kReserved | MAP_FIXED, -1, 0);
  return CUDA_SUCCESS;
}

CUresult cuMemSetAccess(CUdeviceptr, size_t, const CUmemAccessDesc*, size_t) { return CUDA_SUCCESS; }

CUresult cuMemRetainAllocationHandle(CUmemGenericAllocationHandle* to, void* address) {
  const auto mapping = gpu::find(address);
  return mapping && mapping->physical ? reply(to, handle_for(mapping->physical)) : CUDA_ERROR_INVALID_VALUE;
}

CUresult cuMemGetAllocationPropertiesFromHandle(CUmemAllocationProp* to, CUmemGenericAllocationHandle handle) {
  return reply(to, reference_of(handle)->properties);
}

CUresult cuMemExportToShareableHandle(void* fd, CUmemGenericAllocationHandle handle, CUmemAllocationHandleType,
                                      unsigned long long) {
  gpu::enter();
  return reply(static_cast<int*>(fd), fcntl(reference_of(handle)->fd, F_DUPFD_CLOEXEC, 0));
}

CUresult cuMemImportFromShareableHandle(CUmemGenericAllocationHandle* to, void* fd, CUmemAllocationHandleType) {
  gpu::enter();
  const int own = fcntl(static_cast<int>(reinterpret_cast<intptr_t>(fd)), F_DUPFD_CLOEXEC, 0);
  if (own < 0) return CUDA_ERROR_INVALID_VALUE;
  const fake_sharing kind = is_multicast(own) ? FAKE_MULTICAST : FAKE_IMPORT;
  return reply(to, handle_for(std::make_shared<gpu::Physical>(own, on_device(), kind)));
}

// Multicast objects can be made, shared, mapped and released. Writes to them reach no member's memory.

CUresult cuMulticastGetGranularity(size_t* to, const CUmulticastObjectProp*, CUmulticastGranularity_flags) {
  return reply(to, kGranularity);
}

CUresult cuMulticastCreate(CUmemGenericAllocationHandle* to, const CUmulticastObjectProp* properties) {
  gpu::enter();
  if (!properties || !properties->size) return CUDA_ERROR_INVALID_VALUE;
  const int fd = memfd_create(kMulticastName, MFD_CLOEXEC);
  const auto physical = std::make_shared<gpu::Physical>(fd, on_device(), FAKE_MULTICAST);
  if (ftruncate(fd, static_cast<off_t>(properties->size))) return CUDA_ERROR_OUT_OF_MEMORY;
  return reply(to, handle_for(physical));
}

CUresult cuMulticastAddDevice(CUmemGenericAllocationHandle, CUdevice) { return CUDA_SUCCESS; }
CUresult cuMulticastBindMem(CUmemGenericAllocationHandle, size_t, CUmemGenericAllocationHandle, size_t, size_t,
                            unsigned long long) {
  return CUDA_SUCCESS;
}
CUresult cuMulticastUnbind(CUmemGenericAllocationHandle, CUdevice, size_t, size_t) { return CUDA_SUCCESS; }

// Legacy IPC. Unlike the real driver, this lets a process open its own handle, so that a test needs no second one.
// It makes no /dev/shm/cuda.shm.*: users have seen that file beside IPC, but nobody promises it.

CUresult cuIpcGetMemHandle(CUipcMemHandle* to, CUdeviceptr address) {
  gpu::enter();
  auto found = gpu::find(pointer(address));
  if (!found || found->on_host) return CUDA_ERROR_INVALID_VALUE;
  if (!found->physical) {  // private memory until now
    const int fd = memfd_create("fake-gpu-memory", MFD_CLOEXEC);
    found->physical = std::make_shared<gpu::Physical>(fd, on_device());
    if (write(fd, pointer(found->start), found->bytes) != static_cast<ssize_t>(found->bytes) ||
        mmap(pointer(found->start), found->bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, fd, 0) == MAP_FAILED)
      return CUDA_ERROR_OUT_OF_MEMORY;
    gpu::add(*found);
  }
  const IpcHandle handle{getpid(), found->physical->fd, found->bytes};
  *to = {};
  memcpy(to->reserved, &handle, sizeof(handle));
  return CUDA_SUCCESS;
}

CUresult cuIpcOpenMemHandle(CUdeviceptr* to, CUipcMemHandle opaque, unsigned) {
  gpu::enter();
  IpcHandle handle;
  memcpy(&handle, opaque.reserved, sizeof(handle));
  const std::string path = "/proc/" + std::to_string(handle.pid) + "/fd/" + std::to_string(handle.fd);
  const int fd = open(path.c_str(), O_RDWR | O_CLOEXEC);
  if (fd < 0) return CUDA_ERROR_INVALID_HANDLE;
  const auto physical = std::make_shared<gpu::Physical>(fd, on_device(), FAKE_IPC_IMPORT);
  void* const start = mmap(nullptr, handle.bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
  if (start == MAP_FAILED) return CUDA_ERROR_MAP_FAILED;
  gpu::add({reinterpret_cast<uintptr_t>(start), handle.bytes, false, physical});
  return reply(to, reinterpret_cast<uintptr_t>(start));
}

CUresult cuIpcCloseMemHandle(CUdeviceptr address) {
  gpu::enter();
  const auto found = gpu::find(pointer(address));
  if (!found || found->start != address || !found->physical || found->physical->sharing != FAKE_IPC_IMPORT)
    return CUDA_ERROR_INVALID_VALUE;
  gpu::remove(pointer(address));
  munmap(pointer(address), found->bytes);
  return CUDA_SUCCESS;
}

// Pointers.

// Test jobs pass plain host memory to NCCL, which then counts as an allocation of one page.
CUresult cuMemGetAddressRange(CUdeviceptr* start, size_t* bytes, CUdeviceptr address) {
  const auto found = gpu::find(pointer(address)).value_or(gpu::Allocation{address, 4096, true, nullptr});
  reply(start, found.start);
  return reply(bytes, found.bytes);
}

CUresult cuPointerGetAttribute(void* to, CUpointer_attribute which, CUdeviceptr address) {
  const auto found = gpu::find(pointer(address));
  const bool on_device = found && !found->on_host;
  switch (which) {
    case CU_POINTER_ATTRIBUTE_MEMORY_TYPE:
      return reply(static_cast<int*>(to), on_device ? CU_MEMORYTYPE_DEVICE : CU_MEMORYTYPE_HOST);
    case CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL:
      return reply(static_cast<int*>(to), gpu::current);
    default:
      return reply(static_cast<int*>(to), 0);
  }
}

// For the hook that zeroes the free blocks of torch's allocator.
CUresult cuMemsetD8Async(CUdeviceptr to, unsigned char value, size_t bytes, CUstream stream) {
  return CUresult(cudaMemsetAsync(pointer(to), value, bytes, stream));
}

// For the job of scripts/gpu_check.

CUresult cuInit(unsigned) { return CUDA_SUCCESS; }
CUresult cuMemAlloc(CUdeviceptr* to, size_t bytes) { return CUresult(cudaMalloc(reinterpret_cast<void**>(to), bytes)); }
CUresult cuMemcpyHtoD(CUdeviceptr to, const void* from, size_t bytes) {
  return CUresult(cudaMemcpy(pointer(to), from, bytes, cudaMemcpyHostToDevice));
}
CUresult cuMemcpyDtoH(void* to, CUdeviceptr from, size_t bytes) {
  return CUresult(cudaMemcpy(to, pointer(from), bytes, cudaMemcpyDeviceToHost));
}
