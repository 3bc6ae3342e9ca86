#include "dmabuf.h"

#include <dlfcn.h>
#include <fcntl.h>
#include <unistd.h>

#include <atomic>
#include <stdexcept>
#include <string>

#include "../loop.h"

namespace cwsnap::rdma {
namespace {

std::atomic<int> dmabufs_without_origin;

}  // namespace

Dmabuf::Dmabuf(int nccls, uintptr_t start) {
  static auto* const find = reinterpret_cast<FindDmabuf*>(dlsym(RTLD_DEFAULT, "cwsnapFindDmabuf"));
  if (DmabufOrigin found; find && find(nccls, &found) && found.address == start)
    origin_ = found;
  else
    ++dmabufs_without_origin;
  hold(fcntl(nccls, F_DUPFD_CLOEXEC, 0));
}

Dmabuf::~Dmabuf() {
  hold(-1);
  dmabufs_without_origin -= !origin_;
}

void Dmabuf::hold(int fd) {
  Loop::close_in_children(fd_, false);
  if (fd_ >= 0) ::close(fd_);
  Loop::close_in_children(fd_ = fd, true);
}

int Dmabuf::export_anew() const {
  static auto* const repeat = reinterpret_cast<ExportDmabuf*>(dlsym(RTLD_DEFAULT, "cwsnapExportDmabuf"));
  int fd = -1;
  if (const int error = repeat(&*origin_, &fd))
    throw std::runtime_error("the driver does not export " + std::to_string(origin_->size) +
                             " bytes of registered GPU memory as a dma-buf again: CUDA error " + std::to_string(error));
  fcntl(fd, F_SETFD, FD_CLOEXEC);
  return fd;
}

// The job may have freed memory that is still registered.
void Dmabuf::rehearse() {
  if (!origin_) return;
  try {
    ::close(export_anew());
  } catch (const std::runtime_error&) {
    origin_.reset();
    ++dmabufs_without_origin;
    throw;
  }
}

void Dmabuf::close() {
  if (origin_) hold(-1);
}

void Dmabuf::reopen() {
  if (fd_ < 0) hold(export_anew());
}

}  // namespace cwsnap::rdma

const char* cw_net_obstacle() {
  return cwsnap::rdma::dmabufs_without_origin ? "our net plugin holds a dma-buf that can't be exported again" : nullptr;
}
