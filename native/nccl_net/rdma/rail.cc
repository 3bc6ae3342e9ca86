#include "rail.h"

#include <fcntl.h>
#include <sys/epoll.h>

#include <cerrno>

#include "../settings.h"

namespace cwsnap::rdma {

bool Rail::open() {
  const auto& ibv = verbs::library();
  int count = 0;
  verbs::Device** all = ibv.get_device_list(&count);
  errno = ENODEV;
  for (int i = 0; all && i < count; ++i)
    if (port.device == all[i]->name) context = ibv.open_device(all[i]);
  const int error = errno;
  if (all) ibv.free_device_list(all);
  if (!context) {
    complain("can't be opened: " + verbs::reason(error));
    return port.active = false;
  }
  fcntl(context->async_fd, F_SETFL, fcntl(context->async_fd, F_GETFL) | O_NONBLOCK);
  loop_.watch(context->async_fd, EPOLLIN, this);
  Loop::close_in_children(context->cmd_fd, true);
  verbs::PortAttr facts{};
  if (verbs::query_port(context, port.number, facts) || !(pd = ibv.alloc_pd(context))) {
    complain("can't be opened: " + verbs::reason(errno));
    fatal = true;
    close();
    return false;
  }
  up = facts.state == verbs::kPortActive;
  return true;
}

void Rail::close() {
  if (!context) return;
  background_.clear();  // each waits for its thread
  const auto& ibv = verbs::library();
  loop_.unwatch(context->async_fd);
  Loop::close_in_children(context->cmd_fd, false);
  if (pd) ibv.dealloc_pd(pd);
  ibv.close_device(context);
  context = nullptr;
  pd = nullptr;
  port.active = up && !fatal;
  fatal = false;
}

void Rail::in_background(const std::function<void()>& work) {
  background_.remove_if([](auto& one) { return one.wait_for(std::chrono::seconds(0)) == std::future_status::ready; });
  try {
    background_.push_back(std::async(std::launch::async, work));
  } catch (const std::system_error&) {  // the job has no thread left
    work();
  }
}

bool Rail::answers() const {
  verbs::PortAttr facts;
  return !verbs::query_port(context, port.number, facts);
}

void Rail::complain(const std::string& what) {
  const std::lock_guard lock(complaining_);
  if (complaints_.insert(what).second) warn(port.name + " " + what);
}

std::optional<PortAddress> Rail::address(const Options& options) {
  const auto found = find_address(context, port, options, gid_hint_);
  if (found)
    gid_hint_ = found->gid_index;
  else if (verbs::PortAttr facts; !verbs::query_port(context, port.number, facts) && facts.state == verbs::kPortActive)
    complain("has no address that suits NCCL_IB_GID_INDEX and NCCL_IB_ADDR_RANGE; `ibv_devinfo -v` lists its GIDs");
  return found;
}

void Rail::ready(uint32_t events) {
  if (!context) return;  // closed in the same round
  const auto& ibv = verbs::library();
  for (verbs::AsyncEvent event; !ibv.get_async_event(context, &event);) {
    const int type = event.event_type;
    fatal |= type == verbs::kDeviceFatal;
    if ((type == verbs::kPortUp || type == verbs::kPortDown) && event.port_num == port.number)
      up = type == verbs::kPortUp;
    ibv.ack_async_event(&event);
  }
  fatal |= (events & (EPOLLERR | EPOLLHUP)) != 0;  // the device was removed
  changed_();
}

}  // namespace cwsnap::rdma
