// The plugin's per-process state.
#pragma once

#include <deque>
#include <map>
#include <memory>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "control.h"
#include "acceptor.h"
#include "nics.h"
#include "rdma/transport.h"
#include "sender.h"

namespace cwsnap {

struct Host {
  // Throws std::runtime_error with a message for the user.
  Host();
  ~Host();

  Settings settings;  // only `resume` changes any
  std::vector<Nic> nics;
  const std::vector<Nic> shown;  // the initial NICs; NCCL keeps pointers into them
  std::set<std::string> disabled;  // names of NICs and rails that an operator has taken out of use
  Loop loop;
  const std::unique_ptr<rdma::Transport> rdma;  // null over TCP

  // From the loop's thread.
  void add(Comm* comm);
  void add(Receiver* receiver);
  void remove(Comm* comm);
  Receiver* receiver(uint64_t id) const;
  // What a closed receiver had received, for a sender that missed the close.
  uint64_t had_received(uint64_t id) const;
  bool has_closed(uint64_t id) const;
  int nic_with(const Address& address) const;  // -1: none
  bool is_disabled(int nic) const { return disabled.count(nics[nic].name) != 0; }
  // Called at the start, when the kernel announces a change, and where we may have come to another node:
  // for each new connection, and at `resume`.
  void read_marks();
  std::string describe() const;                // JSON
  // Start nothing new. Close every connection once in-flight data has arrived, or after `patience_ms`. Throws
  // std::runtime_error, and changes nothing, if `resume` would fail to export a dma-buf.
  void quiesce(int64_t patience_ms);
  bool at_rest() const { return flow_ == Flow::Resting; }
  bool at_work() const { return flow_ == Flow::On; }
  // Resume with the current addresses and, if `interfaces` is not empty, the NICs it selects. Throws
  // std::runtime_error.
  void resume(const std::string& interfaces);
  // All at once: two hosts may have exchanged their addresses.
  void remap(const std::vector<AddressChange>& moves);

  // The reply to a command. Empty if it is deferred until the connections are closed.
  std::string answer(const std::string& line);

  Acceptor acceptor;

 private:
  enum class Flow { On, Draining, Resting };

  bool tick(int64_t missed);
  void nic_changed(unsigned index, const Address* address, bool usable);

  std::set<std::string> disabled_here_;  // rails, by a command to this process alone
  std::set<Comm*> comms_;
  std::map<uint64_t, Receiver*> receivers_;           // by the random id that the sender chose
  std::deque<std::pair<uint64_t, uint64_t>> closed_;  // the last receivers, and what they had
  std::unique_ptr<NicMonitor> nic_monitor_;
  std::unique_ptr<Control> control_;
  Flow flow_ = Flow::On;
  int64_t rest_at_ = 0;
};

}  // namespace cwsnap
