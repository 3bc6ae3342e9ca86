#include "verbs.h"

#include <dlfcn.h>

#include <stdexcept>
#include <string>

namespace cwsnap::verbs {
namespace {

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
  find(found.reg_mr_iova2, "reg_mr_iova2", false);
  find(found.reg_dmabuf_mr, "reg_dmabuf_mr", false);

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

}  // namespace cwsnap::verbs
