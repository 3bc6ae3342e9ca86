#include "links.h"

#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <cerrno>
#include <cstddef>
#include <cstring>
#include <mutex>
#include <set>
#include <string>

namespace cwsnap::keep::links {
namespace {

constexpr int kSocketFlags = SOCK_CLOEXEC | SOCK_NONBLOCK;

std::mutex open_mutex;  // held across a fork

std::set<int>& open_sockets() {
  static auto& sockets = *new std::set<int>;
  return sockets;
}

void close_in_child() {
  for (const int fd : open_sockets()) close(fd);
  open_sockets().clear();
  open_mutex.unlock();
}

bool watch_forks() {
  static const int failed = pthread_atfork([] { open_mutex.lock(); }, [] { open_mutex.unlock(); }, close_in_child);
  return !failed;
}

// Returns what `bind` or `connect` returns.
template <typename Call>
int with_name_of(uint64_t exporter, int fd, Call call) {
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  const std::string name = "cwsnap-exports-" + std::to_string(exporter);
  const socklen_t size = offsetof(sockaddr_un, sun_path) + 1 + name.copy(address.sun_path + 1, name.size());
  return call(fd, reinterpret_cast<sockaddr*>(&address), size);
}

// The pid is 0 for a process of another tree, whose pid namespace is not ours.
bool is_one_of_us(const ucred& peer) { return peer.pid > 0 && peer.uid == geteuid(); }

// An answer, with room for its sender's credentials and one descriptor.
struct Envelope {
  explicit Envelope(Answer answer) : answer(answer) {
    header.msg_iov = &part;
    header.msg_iovlen = 1;
    header.msg_control = control;
    header.msg_controllen = sizeof control;
  }

  Answer answer;
  iovec part{&answer, sizeof answer};
  alignas(cmsghdr) char control[CMSG_SPACE(sizeof(ucred)) + CMSG_SPACE(sizeof(int))] = {};
  msghdr header{};
};

template <typename Value>
void enclose(cmsghdr* item, int type, const Value& value) {
  item->cmsg_level = SOL_SOCKET;
  item->cmsg_type = type;
  item->cmsg_len = CMSG_LEN(sizeof value);
  memcpy(CMSG_DATA(item), &value, sizeof value);
}

// SO_PEERCRED would name whoever has called `listen`, and after a restore that is criu.
Answer read_answer(int fd, int* descriptor) {
  const int on = 1;
  setsockopt(fd, SOL_SOCKET, SO_PASSCRED, &on, sizeof on);
  Envelope envelope(kNoExporter);
  const ssize_t size = recvmsg(fd, &envelope.header, MSG_CMSG_CLOEXEC);
  if (size <= 0) return kNoExporter;
  ucred sender{};
  int received = -1;
  for (cmsghdr* item = CMSG_FIRSTHDR(&envelope.header); item; item = CMSG_NXTHDR(&envelope.header, item)) {
    if (item->cmsg_type == SCM_CREDENTIALS) memcpy(&sender, CMSG_DATA(item), sizeof sender);
    for (size_t at = 0; item->cmsg_type == SCM_RIGHTS && CMSG_LEN(at) < item->cmsg_len; at += sizeof received) {
      if (received >= 0) close(received);  // alignment leaves room for a second
      memcpy(&received, CMSG_DATA(item) + at, sizeof received);
    }
  }
  const Answer answer = size == sizeof(Answer) && is_one_of_us(sender) ? envelope.answer : kNoExporter;
  if (descriptor && !answer)
    *descriptor = received;
  else if (received >= 0)
    close(received);
  return answer;
}

}  // namespace

template <typename Open>
PeerSocket PeerSocket::opened_by(Open open) {
  if (!watch_forks()) return {};
  const std::lock_guard lock(open_mutex);
  PeerSocket made;
  made.fd_ = open();
  if (made) open_sockets().insert(made.fd_);
  return made;
}

PeerSocket::~PeerSocket() {
  if (fd_ < 0) return;
  const int error = errno;
  const std::lock_guard lock(open_mutex);
  open_sockets().erase(fd_);
  close(fd_);
  errno = error;
}

PeerSocket PeerSocket::listen_as(uint64_t exporter) {
  PeerSocket made = opened_by([] { return socket(AF_UNIX, SOCK_STREAM | kSocketFlags, 0); });
  if (!made || with_name_of(exporter, made.fd_, ::bind) || listen(made.fd_, SOMAXCONN)) return {};
  return made;
}

PeerSocket PeerSocket::connect_to(uint64_t exporter) {
  PeerSocket made = opened_by([] { return socket(AF_UNIX, SOCK_STREAM | kSocketFlags, 0); });
  if (!made || with_name_of(exporter, made.fd_, ::connect)) return {};
  return made;
}

PeerSocket PeerSocket::accept_peer() const {
  PeerSocket made = opened_by([&] { return accept4(fd_, nullptr, nullptr, kSocketFlags); });
  if (!made) return {};
  ucred peer{};
  socklen_t size = sizeof peer;
  if (!getsockopt(made.fd_, SOL_SOCKET, SO_PEERCRED, &peer, &size) && is_one_of_us(peer)) return made;
  errno = EPERM;
  return {};
}

Answer ask(const PeerSocket& link, const PeerRequest& request, RunningTimeout& patience, int* descriptor) {
  if (descriptor) *descriptor = -1;
  if (send(link.fd(), &request, sizeof request, MSG_NOSIGNAL) != sizeof request) return kNoExporter;
  for (pollfd watched{link.fd(), POLLIN, 0}; poll(&watched, 1, RunningTimeout::kTick.count()) <= 0;)
    if (patience.over()) return kSilent;
  return read_answer(link.fd(), descriptor);
}

bool receive(const PeerSocket& link, PeerRequest& request) {
  if (recv(link.fd(), &request, sizeof request, 0) != sizeof request) return false;
  return request.count >= 1 && request.count <= PeerRequest::kMostAllocations;
}

bool answer(const PeerSocket& link, Answer answer, int descriptor) {
  Envelope envelope(answer);
  cmsghdr* first = CMSG_FIRSTHDR(&envelope.header);
  enclose(first, SCM_CREDENTIALS, ucred{getpid(), geteuid(), getegid()});  // the kernel checks them
  if (descriptor >= 0)
    enclose(CMSG_NXTHDR(&envelope.header, first), SCM_RIGHTS, descriptor);
  else
    envelope.header.msg_controllen = CMSG_SPACE(sizeof(ucred));
  return sendmsg(link.fd(), &envelope.header, MSG_NOSIGNAL) == sizeof answer;
}

}  // namespace cwsnap::keep::links
