#include "registry.h"

#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <utility>

#include "../settings.h"

namespace cwsnap::rdma {

bool Registry::enter(Memory& memory, const Rail& rail) const {
  const auto& ibv = verbs::library();
  const bool relaxed = options_.relaxed_ordering && ibv.reg_mr_iova2 && memory.kind != Memory::kOrdered;
  const unsigned access =
      verbs::kLocalWrite | verbs::kRemoteWrite | verbs::kRemoteRead | (relaxed ? verbs::kRelaxedOrdering : 0u);
  void* data = reinterpret_cast<void*>(memory.address);
  verbs::Region*& region = memory.on[rail.number];
  if (region) return true;
  if (memory.dmabuf)
    region = ibv.reg_dmabuf_mr(rail.pd, memory.offset, memory.size, memory.address, memory.dmabuf->fd(), access);
  else if (relaxed)
    region = ibv.reg_mr_iova2(rail.pd, data, memory.size, memory.address, access);
  else
    region = ibv.reg_mr(rail.pd, data, memory.size, access);
  return region != nullptr;
}

Memory* Registry::add(void* data, size_t size, Memory::Kind kind, int dmabuf, uint64_t offset, RailSet rails,
                      std::map<int, std::string>& refused) {
  const auto page = static_cast<uintptr_t>(sysconf(_SC_PAGESIZE));
  const uintptr_t begin = reinterpret_cast<uintptr_t>(data) & -page;
  const uintptr_t end = (reinterpret_cast<uintptr_t>(data) + std::max<size_t>(size, 1) + page - 1) & -page;
  const std::lock_guard lock(mutex_);
  auto memory = std::find_if(all_.begin(), all_.end(), [&](const Memory& one) {
    return one.address <= begin && end <= one.address + one.size && one.kind == kind &&
           !one.dmabuf == (dmabuf < 0);
  });
  if (memory == all_.end()) {
    auto copy = dmabuf < 0 ? nullptr : std::make_unique<Dmabuf>(dmabuf, reinterpret_cast<uintptr_t>(data) - offset);
    if (copy && copy->fd() < 0) {
      warn(std::string("can't keep a dmabuf's descriptor: ") + std::strerror(errno));
      return nullptr;
    }
    memory = all_.insert(all_.end(), {begin, end - begin, kind, std::move(copy), offset & -page});
  }
  ++memory->users;
  for (const auto& rail : rails_) {
    if (!(rails & only(rail->number))) continue;
    const bool entered = rail->pd && enter(*memory, *rail);
    const int error = errno;
    if (entered || !rail->pd || !rail->answers()) {  // a device that has failed gets it when it is opened anew
      memory->wanted |= only(rail->number);
    } else {
      refused.emplace(rail->number, verbs::reason(error));
    }
  }
  return &*memory;
}

void Registry::remove(Memory* memory) {
  const std::lock_guard lock(mutex_);
  if (!memory || --memory->users) return;
  for (verbs::Region* region : memory->on)
    if (region) verbs::library().dereg_mr(region);
  all_.remove_if([&](const Memory& one) { return &one == memory; });
}

bool Registry::open(Rail& rail, std::string* refusal) {
  const std::lock_guard lock(mutex_);
  if (!rail.open()) return false;
  for (Memory& memory : all_) {
    if (!(memory.wanted & only(rail.number)) || enter(memory, rail)) continue;
    const std::string why = "stays closed, because it can't register the job's memory: " + verbs::reason(errno);
    rail.complain(why);
    if (refusal) *refusal = rail.port.name + " " + why;
    rail.fatal = true;
    close_locked(rail);
    return false;
  }
  return true;
}

void Registry::close(Rail& rail) {
  const std::lock_guard lock(mutex_);
  close_locked(rail);
}

void Registry::each_dmabuf(void (Dmabuf::*step)()) {
  const std::lock_guard lock(mutex_);
  for (Memory& memory : all_)
    if (memory.dmabuf) (*memory.dmabuf.*step)();
}

void Registry::close_locked(Rail& rail) {
  for (Memory& memory : all_)
    if (auto* region = std::exchange(memory.on[rail.number], nullptr)) verbs::library().dereg_mr(region);
  rail.close();
}

}  // namespace cwsnap::rdma
