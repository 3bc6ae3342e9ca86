#include "real.h"

#include <dlfcn.h>
#include <fnmatch.h>
#include <link.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <set>

namespace cwsnap {
namespace {

constexpr char kLandmark[] = "ncclGetUniqueId";  // every NCCL has it, and we don't
constexpr const char* kWithoutCommunicator[] = {
    "ncclGetUniqueId",       "ncclGetVersion",
    "ncclGetErrorString",    "ncclMemAlloc",
    "ncclMemFree",           "ncclParam*",
    "ncclResetDebugInit*",   "ncclGet*DevicePointer",
    "ncclLLA2A*",            "ncclLsaBarrierCreateRequirement",
    "ncclSetEncryption",     "ncclGet*DeviceLeInfo",
    "ncclGin*box*CreateRequirement",
};

std::atomic<void*> nccl, driver, is_capturing;
std::atomic<uintptr_t> code_begin, code_end;

void* loaded(const char* name) { return name && *name ? dlopen(name, RTLD_LAZY | RTLD_NOLOAD) : nullptr; }

void* library_of(const void* address) {
  Dl_info info;
  return address && dladdr(address, &info) ? loaded(info.dli_fname) : nullptr;
}

template <typename Visitor>
void each_segment(unsigned type, Visitor visit) {
  auto each = [&](const dl_phdr_info& object) {
    for (int i = 0; i < object.dlpi_phnum; ++i)
      if (const auto& segment = object.dlpi_phdr[i]; segment.p_type == type)
        visit(object, object.dlpi_addr + segment.p_vaddr, segment.p_memsz);
    return 0;
  };
  using Each = decltype(each);
  dl_iterate_phdr([](dl_phdr_info* one, size_t, void* it) { return (*static_cast<Each*>(it))(*one); }, &each);
}

// RTLD_NEXT does not find a library that was loaded locally, as torch's NCCL is.
void* find_nccl() {
  std::vector<std::string> names{"libnccl.so.2"};
  // It may have been renamed, or linked into another library.
  each_segment(PT_DYNAMIC, [&](const auto& object, auto, auto) { names.push_back(object.dlpi_name); });
  for (const auto& name : names) {
    void* library = loaded(name.c_str());
    if (!library) continue;
    void* landmark = dlsym(library, kLandmark);
    dlclose(library);
    if (!landmark) continue;
    each_segment(PT_LOAD, [&](const auto&, uintptr_t begin, size_t size) {
      if (reinterpret_cast<uintptr_t>(landmark) - begin >= size) return;
      code_begin = begin;
      code_end = begin + size;
    });
    return library_of(landmark);
  }
  return nullptr;
}

void add_imports(uintptr_t base, const ElfW(Dyn)* entry, std::set<std::string>& names) {
  const ElfW(Sym)* symbols = nullptr;
  const char* strings = nullptr;
  uint32_t count = 0;
  for (; entry->d_tag != DT_NULL; ++entry) {
    // The loader relocates these entries unless they are read-only, as the vDSO's are.
    const uintptr_t at = entry->d_un.d_ptr + (entry->d_un.d_ptr < base ? base : 0);
    if (entry->d_tag == DT_SYMTAB) symbols = reinterpret_cast<const ElfW(Sym)*>(at);
    if (entry->d_tag == DT_STRTAB) strings = reinterpret_cast<const char*>(at);
    // The second word counts all symbols, or in GNU's table the unhashed ones, which come first.
    if (entry->d_tag == DT_HASH || entry->d_tag == DT_GNU_HASH)
      count = std::max(count, reinterpret_cast<const uint32_t*>(at)[1]);
  }
  for (uint32_t i = 0; symbols && strings && i < count; ++i) {
    if (symbols[i].st_shndx != SHN_UNDEF) continue;
    const char* name = strings + symbols[i].st_name;
    if (!strncmp(name + (*name == 'p'), "nccl", 4)) names.insert(name);
  }
}

bool harmless(const std::string& name) {
  for (const char* pattern : kWithoutCommunicator)
    if (!fnmatch(pattern, name.c_str(), 0)) return true;
  const char* unused = getenv("CWSNAP_NCCL_UNUSED");
  return unused && ("," + std::string(unused) + ",").find("," + name + ",") != std::string::npos;
}

template <typename... Arguments>
int call_driver(const char* name, Arguments... arguments) {
  void* function = driver ? dlsym(driver, name) : nullptr;
  return function ? reinterpret_cast<int (*)(Arguments...)>(function)(arguments...) : 0;
}

}  // namespace

void* nccl_symbol(const char* name) {
  if (!nccl) nccl = find_nccl();
  return nccl ? dlsym(nccl, name) : nullptr;
}

bool is_nccl_code(const void* address) {
  const auto at = reinterpret_cast<uintptr_t>(address);
  return at < code_end && at >= code_begin;
}

std::vector<std::string> unknown_imports() {
  std::set<std::string> names;
  each_segment(PT_DYNAMIC, [&](const auto& object, uintptr_t at, size_t) {
    add_imports(object.dlpi_addr, reinterpret_cast<const ElfW(Dyn)*>(at), names);
  });
  void* self = library_of(kLandmark);
  std::vector<std::string> unknown;
  for (const auto& name : names)
    if (!harmless(name) && !dlsym(self, name.c_str()) && nccl_symbol(name.c_str())) unknown.push_back(name);
  return unknown;
}

void cuda::find() {
  if (!driver) driver = loaded("libcuda.so.1");
  if (driver) is_capturing = dlsym(driver, "cuStreamIsCapturing");
}

Context cuda::current() {
  Context context = nullptr;
  call_driver("cuCtxGetCurrent", &context);
  return context;
}

Context cuda::primary(int ordinal) {
  Context context = nullptr;
  int device = ordinal;
  call_driver("cuDeviceGet", &device, ordinal);
  // NCCL's CUDA runtime holds a reference of its own.
  if (!call_driver("cuDevicePrimaryCtxRetain", &context, device))
    call_driver("cuDevicePrimaryCtxRelease_v2", device);
  return context;
}

int cuda::use(Context context) { return context ? call_driver("cuCtxSetCurrent", context) : 0; }

int cuda::synchronize(Context context) {
  if (const int failed = use(context)) return failed;
  return call_driver("cuCtxSynchronize");
}

Stream cuda::new_stream() {
  constexpr unsigned kNonBlocking = 1;
  Stream stream = nullptr;
  return call_driver("cuStreamCreate", &stream, kNonBlocking) ? nullptr : stream;
}

bool cuda::is_busy(Stream stream) {
  constexpr int kNotReady = 600;
  return call_driver("cuStreamQuery", stream) == kNotReady;
}

void cuda::destroy(Stream stream) {
  if (stream) call_driver("cuStreamDestroy_v2", stream);
}

bool cuda::capturing(Stream stream) {
  const auto function = reinterpret_cast<int (*)(Stream, int*)>(is_capturing.load());
  int status = 0;
  return stream && function && !function(stream, &status) && status;  // the null stream can't capture
}

}  // namespace cwsnap
