#include "control.h"

#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <cstddef>
#include <cstring>
#include <stdexcept>

#include "auth.h"

namespace cwsnap {
namespace {

constexpr size_t kLongestLine = 65536;
constexpr int64_t kClientPatience = 10'000;  // for its line

}  // namespace

class Control::Client : public Watcher {
 public:
  Client(Control& control, int fd) : control_(control), fd_(fd) {
    control.loop_.watch(fd, EPOLLIN, this);
  }
  ~Client() override { close(); }

  void ready(uint32_t) override {
    char buffer[4096];
    const ssize_t size = read(fd_, buffer, sizeof buffer);
    if (size <= 0 || line_.size() > kLongestLine) return close();
    line_.append(buffer, size);
    if (line_.find('\n') == std::string::npos) return;
    line_.resize(line_.find('\n'));
    const std::string text = control_.answer_(line_);
    if (text.empty())
      waits = true;
    else
      reply(text);
  }

  void reply(const std::string& text) {
    // Blocks for at most a second, for a reader that does not read.
    const timeval patience{1, 0};
    setsockopt(fd_, SOL_SOCKET, SO_SNDTIMEO, &patience, sizeof patience);
    const std::string all = text + "\n";
    for (size_t sent = 0; sent < all.size();) {
      const ssize_t size = send(fd_, all.data() + sent, all.size() - sent, MSG_NOSIGNAL);
      if (size <= 0) break;
      sent += size;
    }
    close();
  }

  void close() {
    if (fd_ >= 0) control_.loop_.close(fd_);
    fd_ = -1;
  }

  bool ended() const { return fd_ < 0; }
  bool waits = false;  // for a deferred reply
  const int64_t since = now_ms();

 private:
  Control& control_;
  int fd_;
  std::string line_;
};

Control::Control(Loop& loop, const std::string& kind, Answer answer)
    : loop_(loop),
      answer_(std::move(answer)),
      fd_(socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0)) {
  uint64_t number;
  fill_random(&number, sizeof number);
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  const std::string name = "cwsnap-" + kind + "-" + std::to_string(number);
  std::copy(name.begin(), name.end(), address.sun_path + 1);
  const auto size = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + name.size());
  if (fd_ < 0 || bind(fd_, reinterpret_cast<sockaddr*>(&address), size) || listen(fd_, 16)) {
    const std::string why = std::strerror(errno);
    if (fd_ >= 0) ::close(fd_);
    throw std::runtime_error("no control socket: " + why);
  }
  loop.watch(fd_, EPOLLIN, this);
}

Control::~Control() = default;

void Control::close() {
  clients_.clear();
  loop_.close(fd_);
  fd_ = -1;
}

void Control::ready(uint32_t) {
  for (int fd; (fd = loop_.accept(fd_, 0, this)) >= 0;) {
    ucred peer{};
    socklen_t size = sizeof peer;
    if (getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &peer, &size) || (peer.uid != 0 && peer.uid != geteuid())) {
      ::close(fd);
      continue;
    }
    clients_.push_back(std::make_unique<Client>(*this, fd));
  }
}

void Control::tick(int64_t now) {
  for (auto& client : clients_) {
    if (client->ended()) continue;
    if (!client->waits && now - client->since > kClientPatience) client->close();
  }
  clients_.erase(
      std::remove_if(clients_.begin(), clients_.end(), [](const auto& one) { return one->ended(); }),
      clients_.end());
}

void Control::reply_to_deferred(const std::function<std::string()>& reply) {
  for (auto& client : clients_)
    if (client->waits && !client->ended()) client->reply(reply());
}

}  // namespace cwsnap
