#include "sockets.h"

#include <dlfcn.h>
#include <sys/socket.h>
#include <sys/stat.h>

#include "network/vote.h"
#include "real.h"

namespace cwsnap::sockets {
namespace {

// By descriptor. We don't see closes, but a number that is used again has another inode. Those have 32 bits.
constexpr int kMostDescriptors = 1 << 16;
std::atomic<uint32_t> inodes[kMostDescriptors];
std::atomic<decltype(&::socket)> next_socket;
std::atomic<decltype(&::accept)> next_accept;
std::atomic<decltype(&::accept4)> next_accept4;

// Early, because they may be called where dlsym may not: in a signal handler.
__attribute__((constructor)) void find_next() {
  next_socket = reinterpret_cast<decltype(&::socket)>(dlsym(RTLD_NEXT, "socket"));
  next_accept = reinterpret_cast<decltype(&::accept)>(dlsym(RTLD_NEXT, "accept"));
  next_accept4 = reinterpret_cast<decltype(&::accept4)>(dlsym(RTLD_NEXT, "accept4"));
}

template <typename Next, typename... Arguments>
int make(const Next& next, const void* caller, Arguments... arguments) {
  if (!next.load()) find_next();
  const int fd = next.load()(arguments...);
  struct stat about;
  if (fd >= 0 && fd < kMostDescriptors && is_nccl_code(caller) && !fstat(fd, &about)) inodes[fd] = about.st_ino;
  return fd;
}

template <typename Next, typename... Arguments>
int accept_from(const Next& next, const void* caller, int listener, Arguments... arguments) {
  for (;;) {
    const int fd = make(next, caller, listener, arguments...);
    if (!is_nccl_code(caller) || !vote::intercept(listener, fd)) return fd;
  }
}

}  // namespace

bool made_by_nccl(int fd, uint32_t inode) { return fd < kMostDescriptors && inode && inodes[fd] == inode; }

}  // namespace cwsnap::sockets

CW_EXPORT int socket(int family, int type, int protocol) noexcept {
  using namespace cwsnap::sockets;
  return make(next_socket, __builtin_return_address(0), family, type, protocol);
}

CW_EXPORT int accept(int fd, sockaddr* peer, socklen_t* size) {
  using namespace cwsnap::sockets;
  return accept_from(next_accept, __builtin_return_address(0), fd, peer, size);
}

CW_EXPORT int accept4(int fd, sockaddr* peer, socklen_t* size, int flags) {
  using namespace cwsnap::sockets;
  return accept_from(next_accept4, __builtin_return_address(0), fd, peer, size, flags);
}
