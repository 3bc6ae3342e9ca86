// The calls of cuda.h that make, map and share memory by handles. They follow the header, and what users have
// reported of checkpoints (fake_gpu/fake_process.c has the rest of that):
//
//   a handle's value        is small, and is used again once its memory is released and unmapped. The import of some
//                           memory never gets the value that its last import had
//   a mapping               allows no access before cuMemSetAccess
//   an exported descriptor  can't be imported after the exporter's next checkpoint
//   a fabric handle         is plain bytes that any node can import, until the memory is freed. An import of the
//                           process's own export counts as any other
//   a dma-buf               can't be registered after the next checkpoint (fake_gpu/fake_dmabuf.h)
//
// criu can dump neither kind of descriptor on a real GPU. Here both are memfds, so a checkpoint reports the open ones.
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cstdio>
#include <cstring>
#include <filesystem>
#include <map>
#include <mutex>
#include <string>
#include <vector>

#include "fake_dmabuf.h"
#include "gpu.h"

using gpu::pointer, gpu::reply;

namespace {

constexpr size_t kGranularity = 2 << 20, kPage = 4096;
constexpr off_t kLarge = 578 << 20;
constexpr int kReserved = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
constexpr char kMemoryName[] = "fake-gpu-memory", kMulticastName[] = "fake-gpu-multicast";

using Handle = CUmemGenericAllocationHandle;
using Reference = std::shared_ptr<gpu::Physical>;

// Physical memory lives while it is mapped, or its handle was handed out more often than released.
struct Slot {
  std::weak_ptr<gpu::Physical> physical;
  std::vector<Reference> handed_out;
};

// Never destroyed: threads still use it at exit.
struct Tables {
  std::mutex mutex;
  std::map<Handle, Slot> slots;
  std::map<std::string, Handle> last_import;  // by the memory's name
  std::map<CUdeviceptr, size_t, std::greater<>> reservations;
}& tables = *new Tables;

std::string path_of(int fd) { return "/proc/self/fd/" + std::to_string(fd); }

std::string name_of(int fd) {
  std::error_code closed;
  return std::filesystem::read_symlink(path_of(fd), closed);
}

bool is_named(int fd, const char* name) { return name_of(fd).rfind(std::string("/memfd:") + name, 0) == 0; }

// Unlike an inode's number, the name stays the same through a restore.
int new_memory(const char* kind) {
  static std::atomic<unsigned> made;
  return memfd_create((kind + ("-" + std::to_string(getpid())) + "-" + std::to_string(++made)).c_str(), MFD_CLOEXEC);
}

off_t size_of(int fd) {
  struct stat status;
  return fstat(fd, &status) ? -1 : status.st_size;
}

// Gives the memory's present value, or else the lowest free one.
Handle handle_for(const Reference& physical) {
  const std::lock_guard lock(tables.mutex);
  if (!physical->handle) {
    Handle none = 0;
    Handle& last = physical->sharing == FAKE_IMPORT ? tables.last_import[name_of(physical->fd)] : none;
    Handle value = 1;
    while (value == last || !tables.slots[value].physical.expired()) ++value;
    tables.slots[value].physical = physical;
    last = physical->handle = value;
  }
  tables.slots[physical->handle].handed_out.push_back(physical);
  return physical->handle;
}

// Null if the handle was released.
Reference reference_of(Handle handle) {
  const std::lock_guard lock(tables.mutex);
  const auto slot = tables.slots.find(handle);
  return slot == tables.slots.end() || slot->second.handed_out.empty() ? nullptr : slot->second.handed_out.back();
}

bool is_reserved(CUdeviceptr address, size_t bytes) {
  const std::lock_guard lock(tables.mutex);
  const auto found = tables.reservations.lower_bound(address);
  return found != tables.reservations.end() && address + bytes <= found->first + found->second;
}

// The allocations that cover a range; none if it has a gap.
std::vector<gpu::Allocation> covering(CUdeviceptr address, size_t bytes) {
  std::vector<gpu::Allocation> parts;
  for (CUdeviceptr at = address; at < address + bytes; at = parts.back().start + parts.back().bytes) {
    const auto part = gpu::find(pointer(at));
    if (!part) return {};
    parts.push_back(*part);
  }
  return parts;
}

CUmemAllocationProp on_device() {
  CUmemAllocationProp properties{};
  properties.location = {CU_MEM_LOCATION_TYPE_DEVICE, gpu::current};
  return properties;
}

// Begins a call that a test can make fail (fake_gpu/fake_faults.c).
CUresult enter_or_fail(const char* call) {
  gpu::enter();
  const char* const rank = getenv("RANK");
  return static_cast<CUresult>(fake_fault("FAKE_CUDA_FAULTS", call, getpid(), rank ? atoi(rank) : 0));
}

// An exported descriptor has its position at the end of the memfd. A checkpoint makes the memfd a page longer,
// and so ends its exports, whichever process or socket has them.
bool is_export(int fd) {
  return (is_named(fd, kMemoryName) || is_named(fd, kMulticastName)) && lseek(fd, 0, SEEK_CUR) > 0;
}

void end_descriptors() {
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd")) {
    const int fd = std::stoi(entry.path().filename());
    const bool is_dmabuf = is_named(fd, FAKE_DMABUF_NAME);
    if (is_dmabuf && ftruncate(fd, 0)) abort();
    if (is_dmabuf || is_export(fd))
      fprintf(stderr, "stand-in for CUDA: misuse: %s is open at a checkpoint\n", is_dmabuf ? "a dma-buf" : "an export");
  }
  const std::lock_guard lock(tables.mutex);
  for (const auto& [value, slot] : tables.slots) {
    const Reference own = slot.physical.lock();
    if (!own || own->sharing) continue;
    own->was_checkpointed = true;
    if (ftruncate(own->fd, size_of(own->fd) + kPage)) abort();
  }
}

[[gnu::constructor]] void watch_checkpoints() { fake_at_checkpoint = end_descriptors; }

// Memory that can have a fabric handle is a file in the folder FAKE_CUDA_FABRIC, and the handle is its name. Other
// nodes have other pid namespaces, so they could not reach a memfd.
std::string fabric_path(const std::string& name) { return getenv("FAKE_CUDA_FABRIC") + ("/" + name); }

bool is_on_fabric(int types) { return (types & CU_MEM_HANDLE_TYPE_FABRIC) && getenv("FAKE_CUDA_FABRIC"); }

Reference new_physical(const CUmemAllocationProp& properties) {
  if (!is_on_fabric(properties.requestedHandleTypes))
    return std::make_shared<gpu::Physical>(new_memory(kMemoryName), properties);
  std::string path = fabric_path(kMemoryName + std::string("-XXXXXX"));
  auto* const physical = new gpu::Physical(mkostemp(path.data(), O_CLOEXEC), properties);
  return Reference(physical, [path](gpu::Physical* freed) {
    unlink(path.c_str());
    delete freed;
  });
}

// The content of a CUipcMemHandle.
struct IpcHandle {
  pid_t pid;
  int fd;
  size_t bytes;
};

}  // namespace

// Virtual memory management.

CUresult cuMemGetAllocationGranularity(size_t* to, const CUmemAllocationProp*, CUmemAllocationGranularity_flags) {
  return reply(to, kGranularity);
}

CUresult cuMemCreate(Handle* to, size_t bytes, const CUmemAllocationProp* properties, unsigned long long) {
  gpu::enter();
  const auto physical = new_physical(*properties);
  if (ftruncate(physical->fd, static_cast<off_t>(bytes))) return CUDA_ERROR_OUT_OF_MEMORY;
  return reply(to, handle_for(physical));
}

CUresult cuMemRelease(Handle handle) {
  if (const CUresult error = enter_or_fail("release")) return error;
  const std::lock_guard lock(tables.mutex);
  const auto slot = tables.slots.find(handle);
  if (slot == tables.slots.end() || slot->second.handed_out.empty()) return CUDA_ERROR_INVALID_VALUE;
  slot->second.handed_out.pop_back();
  return CUDA_SUCCESS;
}

// The header calls the wanted address a hint, and this driver never follows it.
CUresult cuMemAddressReserve(CUdeviceptr* to, size_t bytes, size_t, CUdeviceptr, unsigned long long) {
  gpu::enter();
  char* const wide = static_cast<char*>(mmap(nullptr, bytes + kGranularity, PROT_NONE, kReserved, -1, 0));
  if (wide == MAP_FAILED) return CUDA_ERROR_OUT_OF_MEMORY;
  const size_t skipped = -reinterpret_cast<uintptr_t>(wide) % kGranularity;
  munmap(wide, skipped);
  munmap(wide + skipped + bytes, kGranularity - skipped);
  const std::lock_guard lock(tables.mutex);
  return reply(to, tables.reservations.insert_or_assign(reinterpret_cast<uintptr_t>(wide + skipped), bytes).first->first);
}

CUresult cuMemAddressFree(CUdeviceptr address, size_t bytes) {
  gpu::enter();
  const std::lock_guard lock(tables.mutex);
  return !tables.reservations.erase(address) || munmap(pointer(address), bytes) ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

CUresult cuMemMap(CUdeviceptr address, size_t bytes, size_t offset, Handle handle, unsigned long long) {
  if (const CUresult error = enter_or_fail("map")) return error;
  const Reference physical = reference_of(handle);
  if (!physical || !is_reserved(address, bytes) || gpu::find(pointer(address)) ||
      static_cast<off_t>(offset + bytes) > size_of(physical->fd) ||
      mmap(pointer(address), bytes, PROT_NONE, MAP_SHARED | MAP_FIXED, physical->fd, static_cast<off_t>(offset)) ==
          MAP_FAILED)
    return CUDA_ERROR_INVALID_VALUE;
  const CUmemLocation& location = physical->properties.location;
  gpu::add({address, bytes, location.type != CU_MEM_LOCATION_TYPE_DEVICE, physical, location.id});
  return CUDA_SUCCESS;
}

CUresult cuMemUnmap(CUdeviceptr address, size_t bytes) {
  if (const CUresult error = enter_or_fail("unmap")) return error;
  for (size_t done = 0; done < bytes;) {
    const auto mapping = gpu::remove(pointer(address + done));
    if (!mapping) return CUDA_ERROR_INVALID_VALUE;
    done += mapping->bytes;
  }
  mmap(pointer(address), bytes, PROT_NONE, kReserved | MAP_FIXED, -1, 0);
  return CUDA_SUCCESS;
}

// All GPUs are this process, so the pages allow what any location may do. cuMemGetAccess tells the locations apart.
CUresult cuMemSetAccess(CUdeviceptr address, size_t bytes, const CUmemAccessDesc* wanted, size_t count) {
  if (const CUresult error = enter_or_fail("access")) return error;
  std::vector<gpu::Allocation> parts = covering(address, bytes);
  if (parts.empty() || !count) return CUDA_ERROR_INVALID_VALUE;
  for (gpu::Allocation& part : parts) {
    for (size_t i = 0; i < count; ++i) part.access[{wanted[i].location.type, wanted[i].location.id}] = wanted[i].flags;
    static_assert(CU_MEM_ACCESS_FLAGS_PROT_READWRITE == (PROT_READ | PROT_WRITE));
    int protection = PROT_NONE;
    for (const auto& [location, flags] : part.access) protection |= flags;
    if (mprotect(pointer(part.start), part.bytes, protection)) return CUDA_ERROR_INVALID_VALUE;
    gpu::add(part);
  }
  return CUDA_SUCCESS;
}

CUresult cuMemGetAccess(unsigned long long* to, const CUmemLocation* location, CUdeviceptr address) {
  auto mapping = gpu::find(pointer(address));
  return mapping ? reply(to, mapping->access[{location->type, location->id}]) : CUDA_ERROR_INVALID_VALUE;
}

CUresult cuMemRetainAllocationHandle(Handle* to, void* address) {
  const auto mapping = gpu::find(address);
  return mapping && mapping->physical ? reply(to, handle_for(mapping->physical)) : CUDA_ERROR_INVALID_VALUE;
}

CUresult cuMemGetAllocationPropertiesFromHandle(CUmemAllocationProp* to, Handle handle) {
  const Reference physical = reference_of(handle);
  return physical ? reply(to, physical->properties) : CUDA_ERROR_INVALID_VALUE;
}

CUresult cuMemExportToShareableHandle(void* to, Handle handle, CUmemAllocationHandleType type, unsigned long long) {
  if (const CUresult error = enter_or_fail("export")) return error;
  const Reference physical = reference_of(handle);
  if (!physical) return CUDA_ERROR_INVALID_VALUE;
  // Driver 615 returns "invalid argument" for 578 MiB that it has restored (ai-dynamo/snapshot#165).
  const bool is_large_and_restored = physical->was_checkpointed && size_of(physical->fd) >= kLarge;
  if (const CUresult error = is_large_and_restored ? enter_or_fail("large-reexport") : CUDA_SUCCESS) return error;
  if (type == CU_MEM_HANDLE_TYPE_FABRIC) {
    if (!is_on_fabric(physical->properties.requestedHandleTypes)) return CUDA_ERROR_INVALID_VALUE;
    const std::string name = std::filesystem::path(name_of(physical->fd)).filename();
    snprintf(static_cast<char*>(to), sizeof(CUmemFabricHandle), "%s", name.c_str());
    return CUDA_SUCCESS;
  }
  const int fd = open(path_of(physical->fd).c_str(), O_RDWR | O_CLOEXEC);
  if (fd < 0) return CUDA_ERROR_OUT_OF_MEMORY;
  lseek(fd, 0, SEEK_END);
  return reply(static_cast<int*>(to), fd);
}

CUresult cuMemImportFromShareableHandle(Handle* to, void* shared, CUmemAllocationHandleType type) {
  if (const CUresult error = enter_or_fail("import")) return error;
  if (is_on_fabric(type)) {
    const int own = open(fabric_path(static_cast<char*>(shared)).c_str(), O_RDWR | O_CLOEXEC);
    if (own < 0) return CUDA_ERROR_INVALID_VALUE;
    return reply(to, handle_for(std::make_shared<gpu::Physical>(own, on_device(), FAKE_IMPORT)));
  }
  const int fd = static_cast<int>(reinterpret_cast<intptr_t>(shared));
  if (!is_export(fd) || lseek(fd, 0, SEEK_CUR) != size_of(fd)) return CUDA_ERROR_INVALID_VALUE;
  const int own = open(path_of(fd).c_str(), O_RDWR | O_CLOEXEC);
  if (own < 0) return CUDA_ERROR_OUT_OF_MEMORY;
  const fake_sharing kind = is_named(own, kMulticastName) ? FAKE_MULTICAST : FAKE_IMPORT;
  return reply(to, handle_for(std::make_shared<gpu::Physical>(own, on_device(), kind)));
}

// The header doesn't say which context this needs. The strict guess: that of the memory's GPU.
CUresult cuMemGetHandleForAddressRange(void* to, CUdeviceptr address, size_t bytes, CUmemRangeHandleType type,
                                       unsigned long long flags) {
  if (gpu::current < 0) return CUDA_ERROR_INVALID_CONTEXT;
  if (const CUresult error = enter_or_fail("dmabuf")) return error;
  const char* const offered = getenv("FAKE_CUDA_DMABUF");
  if (!offered || (flags && strcmp(offered, "pcie") != 0)) return CUDA_ERROR_NOT_SUPPORTED;
  const std::vector<gpu::Allocation> parts = covering(address, bytes);
  if (parts.empty() || type != CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD || (address | bytes) % kPage)
    return CUDA_ERROR_INVALID_VALUE;
  for (const gpu::Allocation& part : parts)
    if (part.on_host || part.device != gpu::current) return CUDA_ERROR_INVALID_VALUE;
  const fake_dmabuf range{address, bytes, flags};
  const int fd = memfd_create(FAKE_DMABUF_NAME, MFD_CLOEXEC);
  if (fd < 0 || write(fd, &range, sizeof(range)) != sizeof(range)) return CUDA_ERROR_OUT_OF_MEMORY;
  return reply(static_cast<int*>(to), fd);
}

// Multicast objects can be made, shared, mapped and released. Writes to them reach no member's memory.

CUresult cuMulticastGetGranularity(size_t* to, const CUmulticastObjectProp*, CUmulticastGranularity_flags) {
  return reply(to, kGranularity);
}

CUresult cuMulticastCreate(CUmemGenericAllocationHandle* to, const CUmulticastObjectProp* properties) {
  gpu::enter();
  if (!properties || !properties->size) return CUDA_ERROR_INVALID_VALUE;
  const int fd = new_memory(kMulticastName);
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
    const int fd = new_memory(kMemoryName);
    found->physical = std::make_shared<gpu::Physical>(fd, on_device());
    if (pwrite(fd, pointer(found->start), found->bytes, 0) != static_cast<ssize_t>(found->bytes) ||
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
