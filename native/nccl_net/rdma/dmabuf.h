// A dma-buf of registered GPU memory. NCCL closes its descriptor at once, and a rail may be opened later, so the
// plugin holds a copy. criu can't dump that copy, and a GPU's restore gives the memory other pages.
//
// Only the call that has exported a dma-buf knows its CUDA context and flags. In a job that keeps its communicators,
// libcwnccl.so sees that call and can repeat it (native/nccl_ckpt/keep/dmabufs.h). Other dma-bufs stay open.
#pragma once

#include <cstdint>
#include <optional>

namespace cwsnap::rdma {

// The arguments of a cuMemGetHandleForAddressRange.
struct DmabufOrigin {
  void* context;
  uint64_t address, size, flags;
};

// What libcwnccl.so exports as cwsnapFindDmabuf: whether `fd` is the calling thread's last export.
using FindDmabuf = bool(int fd, DmabufOrigin* found);
// As cwsnapExportDmabuf: repeats an export, and returns a CUresult.
using ExportDmabuf = int(const DmabufOrigin* origin, int* fd);

class Dmabuf {
 public:
  // Copies NCCL's descriptor, in the thread that has exported it. `start` is the address of its first byte. If that
  // fails, `fd` is -1 and errno says why.
  Dmabuf(int nccls, uintptr_t start);
  ~Dmabuf();
  Dmabuf(const Dmabuf&) = delete;

  int fd() const { return fd_; }
  // Throws std::runtime_error if the driver would not export it anew. It then stays open for good.
  void rehearse();
  // Does nothing unless it can be exported anew.
  void close();
  // Throws std::runtime_error.
  void reopen();

 private:
  int export_anew() const;
  void hold(int fd);

  int fd_ = -1;
  std::optional<DmabufOrigin> origin_;
};

}  // namespace cwsnap::rdma

extern "C" {
// Why `quiesce` would leave something open that criu can't dump, or null. It takes no lock, so a status never waits.
__attribute__((visibility("default"))) const char* cw_net_obstacle();
}
