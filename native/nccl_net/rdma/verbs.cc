#include "verbs.h"

#include <dlfcn.h>
#include <sys/resource.h>

#include <cerrno>
#include <cstdio>
#include <cstring>
#include <fstream>
#include <stdexcept>
#include <string>
#include <utility>

namespace cwsnap::verbs {
namespace {

Device** (*cached_list)(int*);

// libibverbs keeps a device's name for as long as the kernel's number for it is the same (same_sysfs_dev in its
// init.c). After a restore on another host, that number may belong to a device of another name.
Device** list_with_present_names(int* count) {
  Device** all = cached_list(count);
  for (Device** one = all; all && *one; ++one) {
    Device& device = **one;
    std::string name;
    if (!(std::ifstream(device.dev_path + std::string("/ibdev")) >> name) || name == device.name) continue;
    const std::string path = device.ibdev_path;
    std::snprintf(device.name, sizeof device.name, "%s", name.c_str());
    std::snprintf(device.ibdev_path, sizeof device.ibdev_path, "%s",
                  (path.substr(0, path.rfind('/') + 1) + name).c_str());
  }
  return all;
}

Library load() {
  void* file = dlopen("libibverbs.so.1", RTLD_NOW);
  if (!file)
    throw std::runtime_error(std::string("RDMA needs libibverbs: ") + dlerror() +
                             ". Install rdma-core where the job runs");
  const auto find = [&](auto& function, const std::string& name, bool needed = true) {
    *reinterpret_cast<void**>(&function) = dlsym(file, ("ibv_" + name).c_str());
    if (needed && !function) throw std::runtime_error("libibverbs.so.1 lacks ibv_" + name);
  };
  Library found{};
#define FIND(name) find(found.name, #name)
  FIND(get_device_list), FIND(free_device_list), FIND(open_device), FIND(close_device);
  FIND(query_device), FIND(query_port), FIND(query_gid), FIND(get_async_event), FIND(ack_async_event);
  FIND(alloc_pd), FIND(dealloc_pd), FIND(reg_mr), FIND(dereg_mr);
  FIND(create_cq), FIND(destroy_cq), FIND(create_qp), FIND(modify_qp), FIND(destroy_qp);
#undef FIND
  cached_list = std::exchange(found.get_device_list, list_with_present_names);
  find(found.query_pkey, "query_pkey", false);
  find(found.reg_mr_iova2, "reg_mr_iova2", false);
  find(found.reg_dmabuf_mr, "reg_dmabuf_mr", false);
  find(found.query_port_speed, "query_port_speed", false);

  // Before Linux 5.12, a fork would leave the NIC with the child's copy of a registered page.
  int (*fork_status)(), (*fork_init)();
  find(fork_status, "is_fork_initialized", false);
  find(fork_init, "fork_init", false);
  if (fork_init && (!fork_status || fork_status() == kForkDisabled)) fork_init();
  return found;
}

}  // namespace

const Library& library() {
  static const Library loaded = load();
  return loaded;
}

int query_port(Context* context, uint8_t number, PortAttr& found) {
  found = {};
  const auto* extended =
      reinterpret_cast<ExtendedContext*>(reinterpret_cast<char*>(context) - offsetof(ExtendedContext, context));
  if (context->abi_compat == UINTPTR_MAX && extended->sz >= sizeof *extended && extended->query_port)
    return extended->query_port(context, number, &found, sizeof found);
  return library().query_port(context, number, &found);
}

std::string reason(int error) {
  rlimit locked{};
  getrlimit(RLIMIT_MEMLOCK, &locked);
  if ((error != ENOMEM && error != EPERM) || locked.rlim_cur == RLIM_INFINITY) return std::strerror(error);
  return std::strerror(error) + (". This process may lock only " + std::to_string(locked.rlim_cur / 1024)) +
         " KiB: start it with `ulimit -l unlimited`, or its container with `--ulimit memlock=-1`";
}

}  // namespace cwsnap::verbs
