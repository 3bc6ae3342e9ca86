#include "control.h"

#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <atomic>
#include <charconv>
#include <cstddef>
#include <cstring>
#include <string_view>
#include <utility>

#include "../control.h"
#include "../threads.h"
#include "session.h"

namespace cwsnap::nvml {
namespace {

constexpr timeval kClientPatience{1, 0};
constexpr int64_t kLongestLeaseMs = 600'000;

struct Control {
  int listener = -1, client = -1;
  sockaddr_un address{};
  pthread_t thread{};
  std::atomic<bool> stopping{false};
} control;

// A program may close all its descriptors, and use our number for a file of its own. We compare the name,
// since the inode changes in a restore.
bool listener_is_ours() {
  sockaddr_un address{};
  socklen_t size = sizeof address;
  return control.listener >= 0 && !getsockname(control.listener, reinterpret_cast<sockaddr*>(&address), &size) &&
         !memcmp(&address, &control.address, sizeof address);
}

// The answer ends with the connection. `busy` says that `release LEASE_MS` must be sent again.
std::string answer_to(std::string_view line) {
  bool busy = false;
  if (constexpr std::string_view command = "release "; line.substr(0, command.size()) == command) {
    int64_t lease_ms = 0;
    const char* end = line.data() + line.size();
    const char* parsed = std::from_chars(line.data() + command.size(), end, lease_ms).ptr;
    if (parsed != end || lease_ms <= 0 || lease_ms > kLongestLeaseMs) return R"({"error":"bad lease"})";
    busy = !release(lease_ms);
  } else if (line == "resume") {
    resume();
  } else if (line != "status") {
    return R"({"error":"unknown command"})";
  }
  std::string why = refusal();
  // It may have a symbol's name, of any bytes.
  for (char& letter : why)
    if (letter < ' ' || letter > '~' || letter == '"' || letter == '\\') letter = '?';
  return std::string(R"({"version":1,"busy":)") + (busy ? "true" : "false") + R"(,"refusal":")" + why + "\"}";
}

// The answer ends with the connection and has no newline. So when the take has it, criu finds no connection.
void serve_client(int fd) {
  ucred peer{};
  socklen_t size = sizeof peer;
  if (getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &peer, &size) || (peer.uid != 0 && peer.uid != geteuid())) return;
  setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &kClientPatience, sizeof kClientPatience);
  char line[64];
  for (size_t length = 0; length < sizeof line; ++length) {
    if (read(fd, line + length, 1) != 1) return;
    if (line[length] != '\n') continue;
    const std::string answer = answer_to({line, length});
    send(fd, answer.data(), answer.size(), MSG_NOSIGNAL | MSG_DONTWAIT);
    return;
  }
}

void* serve_clients(void*) {
  pthread_setname_np(pthread_self(), "cwsnap-nvml");
  for (;;) {
    pollfd watched{control.listener, POLLIN, 0};
    poll(&watched, 1, is_blocked() ? RunningTimeout::kTick.count() : -1);
    if (control.stopping || !listener_is_ours()) return nullptr;
    if (!watched.revents) continue;
    std::unique_lock lock(state_mutex());  // so that a forked child knows the descriptor
    control.client = accept4(control.listener, nullptr, nullptr, SOCK_CLOEXEC);
    lock.unlock();
    if (control.client < 0) {
      usleep(20'000);  // no descriptor is free: don't spin
      continue;
    }
    serve_client(control.client);
    lock.lock();
    close(std::exchange(control.client, -1));
  }
}

}  // namespace

void start_control() {
  if (listener_is_ours()) return;
  stop_control();
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  const std::string name = "cwsnap-nvml-" + std::to_string(random_number());
  const socklen_t size = offsetof(sockaddr_un, sun_path) + 1 + name.copy(address.sun_path + 1, name.size());
  const std::lock_guard lock(state_mutex());
  const int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
  if (fd < 0) return;
  bool started = !bind(fd, reinterpret_cast<sockaddr*>(&address), size) && !listen(fd, 64);
  if (started) {
    control.listener = fd;
    control.address = address;
    control.stopping = false;
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);  // the thread gets none of the job's signals
    started = !pthread_create(&control.thread, nullptr, serve_clients, nullptr);
    pthread_sigmask(SIG_SETMASK, &before, nullptr);
  }
  if (started) return;
  control.listener = -1;
  close(fd);
}

void stop_control() {
  if (control.listener < 0) return;
  control.stopping = true;
  const bool ours = listener_is_ours();
  if (ours) {
    shutdown(control.listener, SHUT_RDWR);  // wakes the thread
    pthread_join(control.thread, nullptr);
  } else {
    pthread_detach(control.thread);  // nothing can wake it
  }
  const std::lock_guard lock(state_mutex());
  if (ours) close(control.listener);
  control.listener = -1;
}

void forget_control() {
  if (listener_is_ours()) close(control.listener);
  if (control.client >= 0) close(control.client);
  control.listener = -1;
  control.client = -1;
}

}  // namespace cwsnap::nvml
