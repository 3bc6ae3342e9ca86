#include "verbs_calls.h"

#include <dlfcn.h>

#include <cstdlib>

#include "real.h"

namespace cwsnap::verbs {
namespace {

void* symbol(const char* name) {
  static std::atomic<void*> library;
  const char* path = getenv("NCCL_IBVERBS_LIB");
  if (!library && path && *path) library = dlopen(path, RTLD_LAZY | RTLD_NOLOAD);
  return library ? dlsym(library, name) : nullptr;
}

std::string call(const char* name) {
  char why[512] = "";
  const auto function = reinterpret_cast<int (*)(char*, size_t)>(symbol(name));
  return function && function(why, sizeof why - 1) ? std::string("RDMA devices: ") + why : "";
}

}  // namespace

void offer() {
  static const char in_this_library = 0;
  Dl_info self, of_nccl;
  const void* landmark = nccl_symbol("ncclGetUniqueId");
  if (!landmark || !dladdr(landmark, &of_nccl) || !dladdr(&in_this_library, &self)) return;
  [[maybe_unused]] static const bool chosen = [&] {
    const std::string own = self.dli_fname, path = own.substr(0, own.rfind('/') + 1) + "libcwverbs.so";
    void* nccl = dlopen(of_nccl.dli_fname, RTLD_LAZY | RTLD_NOLOAD);
    void* library = nccl ? dlopen(path.c_str(), RTLD_NOW | RTLD_LOCAL) : nullptr;
    if (!library) return false;
    const auto choose = reinterpret_cast<int (*)(void*)>(dlsym(library, "cw_verbs_choose"));
    if (choose && choose(nccl)) return true;
    dlclose(library);
    return false;
  }();
}

bool in_use() { return symbol("cw_verbs_down"); }
std::string down() { return call("cw_verbs_down"); }
std::string up() { return call("cw_verbs_up"); }

}  // namespace cwsnap::verbs
