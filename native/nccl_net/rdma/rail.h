// A rail: one RDMA port of this host, while connections use it.
//
// If the NIC itself dies, the loop's thread destroys what is on the NIC, and tries to open it anew, at most every 500
// ms. Then the thread registers the memory again, a dmabuf by our own copy of its descriptor.
#pragma once

#include <future>
#include <list>
#include <set>

#include "../loop.h"
#include "address.h"

namespace cwsnap::rdma {

// A set of rails, by their numbers.
using RailSet = uint32_t;
constexpr RailSet only(int rail) { return RailSet{1} << rail; }

// Belongs to the loop's thread. Others read `pd` under the lock of `Registry`, which `open` and `close` need.
class Rail : public Watcher {
 public:
  // `changed` is called after an event of the port or the device.
  Rail(Loop& loop, int number, Port port, std::function<void()> changed)
      : number(number), port(std::move(port)), loop_(loop), changed_(std::move(changed)) {}

  bool open();
  // All its queue pairs and registrations must be gone.
  void close();
  // Do work that may block in another thread. `close` waits for it.
  void in_background(const std::function<void()>& work);
  bool usable() const { return context && up && !fatal; }
  // False once the device has failed, even before its event has come.
  bool answers() const;
  std::optional<PortAddress> address(const Options& options);
  // Warn, but of each thing only once: what fails is tried again and again. From any thread.
  void complain(const std::string& what);
  void ready(uint32_t events) override;

  const int number;
  Port port;
  verbs::Context* context = nullptr;
  verbs::Pd* pd = nullptr;
  int users = 0;          // connections
  int64_t open_at = 0;    // when to try again
  bool up = true;
  bool fatal = false;     // the device has failed, and must be opened anew
  bool disabled = false;  // by the operator

 private:
  Loop& loop_;
  const std::function<void()> changed_;
  int gid_hint_ = -1;
  std::list<std::future<void>> background_;
  std::mutex complaining_;
  std::set<std::string> complaints_;
};

}  // namespace cwsnap::rdma
