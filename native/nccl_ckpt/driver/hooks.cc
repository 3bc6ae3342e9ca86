#include "hooks.h"

#include <atomic>
#include <string>
#include <string_view>
#include <utility>

#include "../abi.h"
#include "../graphs/graphs.h"
#include "../graphs/watched.h"
#include "../keep/dmabufs.h"
#include "../keep/imports/driver_calls.h"
#include "../loaded_code.h"
#include "lookup.h"
#include "shared_objects.h"
#include "sharing_table.h"

namespace cwsnap::driver {
namespace {

using namespace keep::imports;
using namespace sharing;

// The newest cuda.h whose functions were compared with the list below.
constexpr int kKnownCudaVersion = 13050;
constexpr CuResult kNotFound = 500;

// Another preloaded library may pass a call on through a second wrapper of ours. Only the outer one counts.
thread_local bool inside_wrapper;

// The wrappers that run `watch` around a function of the driver.
//
// Each belongs to one real function. A name can lead to several: cuGetProcAddress returns other addresses
// than dlsym, and a library that is preloaded behind us has wrappers too. With one wrapper for all, that
// library and we would call each other for ever.
template <auto watch>
class Wrappers;

template <typename... Arguments, CuResult (*watch)(Driver<Arguments...>, Arguments...)>
class Wrappers<watch> {
 public:
  // Returns null if all wrappers are in use.
  static void* around(void* real) { return choose(real, std::make_index_sequence<kCount>()); }

 private:
  // Up to five names share one `watch`, and each may have four addresses.
  static constexpr size_t kCount = 20;
  static inline std::atomic<void*> reals_[kCount];

  template <size_t number>
  static CuResult wrapper(Arguments... arguments) {
    return call(reinterpret_cast<Driver<Arguments...>>(reals_[number].load()), arguments...);
  }

  __attribute__((noinline)) static CuResult call(Driver<Arguments...> real, Arguments... arguments) {
    if (inside_wrapper) return real(arguments...);
    inside_wrapper = true;
    const CuResult result = watch(real, arguments...);
    inside_wrapper = false;
    return result;
  }

  template <size_t... numbers>
  static void* choose(void* real, std::index_sequence<numbers...>) {
    constexpr Driver<Arguments...> wrappers[] = {wrapper<numbers>...};
    for (size_t number = 0; number < kCount; ++number) {
      void* owner = nullptr;
      if (reals_[number].compare_exchange_strong(owner, real) || owner == real)
        return reinterpret_cast<void*>(wrappers[number]);
    }
    return nullptr;
  }
};

// The watched functions whose second variant has other arguments, and the version of CUDA that brought it.
constexpr std::pair<std::string_view, int> kSecondVariants[] = {
    {"cuGetProcAddress_v2", 12000},
    {"cuGraphAddNode_v2", 12030},
    {"cuGraphExecUpdate_v2", 12000},
    {"cuStreamBeginCapture_v2", 10010},
};

// Returns the name of a variant with the arguments that a caller of this version passes.
const char* variant_for(const char* name, int version) {
  for (const auto& [variant, since] : kSecondVariants)
    if (version >= since && variant.substr(0, variant.find('_')) == name) return variant.data();
  return name;
}

// cuGetProcAddress takes names without a suffix, and chooses the variant by the caller's version of CUDA.
template <typename Find>
CuResult find_and_wrap(const char* name, void** found, int version, Find find) {
  if (const CuResult failed = find(found, version)) return failed;
  if (!name || !found || !*found) return 0;
  if (version > kKnownCudaVersion && is_watched(name)) {
    void* known = nullptr;
    if (find(&known, kKnownCudaVersion) || known != *found) {
      refuse_unknown_variant((name + (" of CUDA " + std::to_string(version))).c_str());
      return 0;
    }
  }
  *found = replace(variant_for(name, version), *found);
  return 0;
}

CuResult get_address(Driver<const char*, void**, int, uint64_t> real, const char* name, void** found,
                     int version, uint64_t flags) {
  return find_and_wrap(name, found, version,
                       [&](void** to, int wanted) { return real(name, to, wanted, flags); });
}

CuResult get_address_and_status(Driver<const char*, void**, int, uint64_t, int*> real, const char* name,
                                void** found, int version, uint64_t flags, int* status) {
  int ignored = 0;
  const auto find = [&](void** to, int wanted) {
    return real(name, to, wanted, flags, to == found ? status : &ignored);
  };
  return find_and_wrap(name, found, version, find);
}

// X(the driver's name, what we run around it, its parameters, their names)
#define CW_WATCHED_FUNCTIONS(X)                                                                           \
  X(cuGetProcAddress, get_address, (const char* a, void** b, int c, uint64_t d), (a, b, c, d))            \
  X(cuGetProcAddress_v2, get_address_and_status, (const char* a, void** b, int c, uint64_t d, int* e),    \
    (a, b, c, d, e))                                                                                      \
  X(cuMemImportFromShareableHandle, on_import, (MemoryHandle * a, void* b, int c), (a, b, c))             \
  X(cuMemExportToShareableHandle, on_export, (void* a, MemoryHandle b, int c, Flags d), (a, b, c, d))     \
  X(cuMemGetHandleForAddressRange, export_range, (void* a, Address b, size_t c, int d, Flags e),          \
    (a, b, c, d, e))                                                                                      \
  X(cuMulticastCreate, create_multicast, (MemoryHandle * a, const void* b), (a, b))                       \
  X(cuMemRetainAllocationHandle, on_retain, (MemoryHandle * a, void* b), (a, b))                          \
  X(cuMemRelease, on_release, (MemoryHandle a), (a))                                                      \
  X(cuMemMap, on_map, (Address a, size_t b, size_t c, MemoryHandle d, Flags e), (a, b, c, d, e))          \
  X(cuMemUnmap, on_unmap, (Address a, size_t b), (a, b))                                                  \
  X(cuMemSetAccess, on_access, (Address a, size_t b, const void* c, size_t d), (a, b, c, d))              \
  X(cuMemGetAllocationPropertiesFromHandle, on_properties, (void* a, MemoryHandle b), (a, b))             \
  X(cuCtxEnablePeerAccess, enable_peer, (Object a, unsigned b), (a, b))                                   \
  X(cuCtxDisablePeerAccess, disable_peer, (Object a), (a))                                                \
  X(cuIpcGetMemHandle, export_ipc_memory, (IpcHandle * a, Address b), (a, b))                             \
  X(cuIpcOpenMemHandle, open_ipc_memory, (Address * a, IpcHandle b, unsigned c), (a, b, c))               \
  X(cuIpcOpenMemHandle_v2, open_ipc_memory, (Address * a, IpcHandle b, unsigned c), (a, b, c))            \
  X(cuIpcCloseMemHandle, close_ipc_memory, (Address a), (a))                                              \
  X(cuMemAllocManaged, allocate_managed, (Address * a, size_t b, unsigned c), (a, b, c))                  \
  X(cuMemFree, free_memory, (Address a), (a))                                                             \
  X(cuMemFree_v2, free_memory, (Address a), (a))                                                          \
  X(cuIpcGetEventHandle, export_ipc_event, (IpcHandle * a, Object b), (a, b))                             \
  X(cuIpcOpenEventHandle, open_ipc_event, (Object * a, IpcHandle b), (a, b))                              \
  X(cuEventDestroy, destroy_object, (Object a), (a))                                                      \
  X(cuEventDestroy_v2, destroy_object, (Object a), (a))                                                   \
  X(cuMemPoolExportToShareableHandle, export_pool, (void* a, Object b, int c, Flags d), (a, b, c, d))     \
  X(cuMemPoolImportFromShareableHandle, import_pool, (Object * a, void* b, int c, Flags d), (a, b, c, d)) \
  X(cuMemPoolDestroy, destroy_object, (Object a), (a))                                                    \
  X(cuImportExternalMemory, import_external, (Object * a, const void* b), (a, b))                         \
  X(cuDestroyExternalMemory, destroy_object, (Object a), (a))                                             \
  X(cuImportExternalSemaphore, import_external, (Object * a, const void* b), (a, b))                      \
  X(cuDestroyExternalSemaphore, destroy_object, (Object a), (a))                                          \
  X(cuLogicalEndpointCreate, create_endpoint, (uint32_t a, const void* b), (a, b))                        \
  X(cuLogicalEndpointImport, import_endpoint, (uint32_t a, const void* b, int c), (a, b, c))              \
  X(cuLogicalEndpointDestroy, destroy_endpoint, (uint32_t a), (a))

struct WatchedFunction {
  std::string_view name;
  void* (*wrapper_around)(void* real);
};

#define CW_LIST_ENTRY(name, watch, parameters, arguments) {#name, Wrappers<watch>::around},
constexpr WatchedFunction kWatched[] = {CW_WATCHED_FUNCTIONS(CW_LIST_ENTRY) CW_GRAPH_FUNCTIONS(CW_LIST_ENTRY)};

const WatchedFunction* watched_function(std::string_view name) {
  for (const auto& watched : kWatched)
    if (watched.name == name) return &watched;
  return nullptr;
}

void* wrap(const WatchedFunction& watched, void* real) {
  if (void* wrapper = watched.wrapper_around(real)) return wrapper;
  refuse_unknown_variant(watched.name.data());
  return real;
}

// Returns the wrapper that our export of this name runs, or null if the job has no such function.
void* wrapper_for_export(const char* name) {
  void* real = real_dlsym(RTLD_NEXT, name);
  // RTLD_NEXT does not find a driver that was loaded locally, for example by a Python module.
  if (!real) real = function(name);
  return real ? wrap(*watched_function(name), real) : nullptr;
}

__attribute__((constructor)) void check_the_program() { check_linked_functions(); }

}  // namespace

#define CW_DEFINE_EXPORT(name, watch, parameters, arguments)                    \
  CW_EXPORT CuResult name parameters {                                          \
    static std::atomic<void*> wrapper;                                          \
    if (!wrapper) wrapper = wrapper_for_export(#name);                          \
    const auto call = reinterpret_cast<CuResult(*) parameters>(wrapper.load()); \
    return call ? call arguments : kNotFound;                                   \
  }
CW_WATCHED_FUNCTIONS(CW_DEFINE_EXPORT)
CW_GRAPH_FUNCTIONS(CW_DEFINE_EXPORT)

void* library() {
  static std::atomic<void*> found;
  if (!found) found = loaded("libcuda.so.1");
  return found;
}

void* function(const char* name) { return library() ? real_dlsym(library(), name) : nullptr; }

void* replace(const char* name, void* real) {
  if (is_unknown_variant(name)) refuse_unknown_variant(name);
  const WatchedFunction* watched = watched_function(name);
  if (!watched) return real;
  check_linked_functions();
  // The handle of the program itself leads to our exports.
  return is_our_code(real) ? real : wrap(*watched, real);
}

bool is_watched(const char* name) { return watched_function(name); }

bool is_unknown_variant(const char* name) {
  if (name[0] != 'c' || name[1] != 'u') return false;
  const std::string_view whole = name;
  return !watched_function(whole) && watched_function(whole.substr(0, whole.find('_')));
}

void refuse_unknown_variant(const char* name) {
  if (graphs::is_graph_function(name)) return graphs::note_unknown_variant(name);
  new Counted(Kind::unknown_function, name, false);  // for good: we don't see the end of what it makes
}

void check_linked_functions() {
  static std::atomic<unsigned long long> checked_loads;
  const auto loads = count_of_loads();
  if (checked_loads.exchange(loads) == loads) return;
  for (const auto& name : linked_names(is_unknown_variant)) refuse_unknown_variant(name.c_str());
}

}  // namespace cwsnap::driver
