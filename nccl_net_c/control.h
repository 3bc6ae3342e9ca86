// The control socket of a process: an abstract unix socket in its network namespace, for its own user and
// root. One line in, one line of JSON out. docs/internals/net-plugin.md lists the commands.
#pragma once

#include <string>
#include <vector>

#include "loop.h"

namespace cwsnap {

struct Host;

class Control : public Watcher {
 public:
  explicit Control(Host& host);
  ~Control() override;
  void close();
  void tick(int64_t now);
  void ready(uint32_t events) override;

 private:
  class Client;

  // The reply. Empty if it is deferred until the connections are closed.
  std::string answer(const std::string& line);

  Host& host_;
  int fd_ = -1;
  std::vector<std::unique_ptr<Client>> clients_;
};

}  // namespace cwsnap
