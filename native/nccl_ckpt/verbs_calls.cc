#include "verbs_calls.h"

#include <dlfcn.h>

#include <cstdlib>

#include "real.h"

std::string cwsnap::beside_this_library(const char* file) {
  static const char in_this_library = 0;
  Dl_info self;
  const std::string own = dladdr(&in_this_library, &self) ? self.dli_fname : "";
  return own.substr(0, own.rfind('/') + 1) + file;
}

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

void* nccl_handle() {
  Dl_info found;
  const void* function = nccl_symbol("ncclGetUniqueId");
  return function && dladdr(function, &found) ? dlopen(found.dli_fname, RTLD_LAZY | RTLD_NOLOAD) : nullptr;
}

// Close it unless NCCL will use it: it hides libmlx5.so.
void* open_library() { return dlopen(beside_this_library("libcwverbs.so").c_str(), RTLD_NOW | RTLD_LOCAL); }

}  // namespace

std::string obstacle(NetPlugin net_plugin) {
  void* nccl = nccl_handle();
  void* library = nccl ? open_library() : nullptr;
  if (!library) return "libcwverbs.so can't be loaded";
  const auto ask = reinterpret_cast<const char* (*)(void*, bool)>(dlsym(library, "cw_verbs_obstacle"));
  const char* found = ask ? ask(nccl, net_plugin == NetPlugin::counts) : "libcwverbs.so is of another release";
  const std::string why = found ? found : "";
  dlclose(library);
  return why;
}

bool offer() {
  void* nccl = nccl_handle();
  void* library = nccl ? open_library() : nullptr;
  if (!library) return false;
  const auto choose = reinterpret_cast<int (*)(void*)>(dlsym(library, "cw_verbs_choose"));
  if (choose && choose(nccl)) return true;
  dlclose(library);
  return false;
}

bool in_use() { return symbol("cw_verbs_down"); }
std::string down() { return call("cw_verbs_down"); }
std::string up() { return call("cw_verbs_up"); }

}  // namespace cwsnap::verbs
