#include "sockets.h"

#include <dlfcn.h>
#include <fcntl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#include "network/vote.h"
#include "real.h"

namespace cwsnap::sockets {
namespace {

// By descriptor. We don't see closes, but a number that is used again has another inode. Those have 32 bits.
constexpr int kMostDescriptors = 1 << 16;
std::atomic<uint32_t> inodes[kMostDescriptors];
std::atomic<uint32_t> attempts[kMostDescriptors];  // 0: none
std::atomic<uint32_t> current_attempt, last_attempt;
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
  if (fd < 0 || fd >= kMostDescriptors || !is_nccl_code(caller) || fstat(fd, &about)) return fd;
  attempts[fd] = making_jobs_id ? 0 : current_attempt.load();
  inodes[fd] = about.st_ino;
  return fd;
}

bool is_nccl_listener(int fd) {
  struct stat about;
  int listens = 0;
  socklen_t size = sizeof listens;
  return !fstat(fd, &about) && made_by_nccl(fd, about.st_ino) &&
         !getsockopt(fd, SOL_SOCKET, SO_ACCEPTCONN, &listens, &size) && listens;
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

InitAttempt::InitAttempt() : number(++last_attempt) { current_attempt = number; }

InitAttempt::~InitAttempt() { current_attempt = 0; }

void close_listeners(uint32_t attempt) {
  // The descriptors stay taken: should NCCL close such a number after all, it closes no file of the job.
  const int null = open("/dev/null", O_RDWR | O_CLOEXEC);
  if (null < 0) return;
  for (int fd = 0; fd < kMostDescriptors; ++fd)
    if (attempts[fd] == attempt && is_nccl_listener(fd)) dup3(null, fd, O_CLOEXEC);
  close(null);
}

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
