// The control socket of a process: an abstract unix socket in its network namespace, for its own user and
// root. One line in, one line of JSON out. commands.cc has the commands.
#pragma once

#include <string>
#include <vector>

#include "loop.h"

namespace cwsnap {

class Control : public Watcher {
 public:
  // The reply to a line. Empty if it is deferred.
  using Answer = std::function<std::string(const std::string& line)>;

  // Listens on cwsnap-KIND-NUMBER. Throws std::runtime_error.
  Control(Loop& loop, const std::string& kind, Answer answer);
  ~Control() override;
  void close();
  void tick(int64_t now);
  void reply_to_deferred(const std::function<std::string()>& reply);
  void ready(uint32_t events) override;

 private:
  class Client;

  Loop& loop_;
  const Answer answer_;
  int fd_ = -1;
  std::vector<std::unique_ptr<Client>> clients_;
};

}  // namespace cwsnap
