// A sender's search for a path: which pairs of rails it tries, and which one wins.
//
// Rails may not be connected, so both ends move to the same rail. Where rails are routed, moving one end comes first,
// except after silence. Home is among the trials: if a spine's link is dead, new queue pairs may get another route.
//
// A lossy rail may pass its trial, and then stall. So a rail's first trial after a failure must pass four rounds of
// probes, or as many as begin within 15 ms. Pairs of rails that have failed in the last minute come last. Silence
// counts against all pairs that share a NIC with the silent pair, and for a second in all connections of the process.
//
// When hundreds of connections fail at once, one connection tries all rails. The others try one rail at a time, in
// the order of what the process has just seen.
//
// A gap much longer than `CWSNAP_NET_SUSPECT_MS` has one of four causes: no rail works; the only one that works is
// slow; no TCP lane works, and redialling takes up to 0.9 s; or the new path falls silent too, which costs another
// alarm. A trial does not find a rail that loses few packets, or only the grants.
#pragma once

#include "path.h"
#include "transport.h"

namespace cwsnap::rdma {

// Belongs to the loop's thread. A trial is a path on which nothing but probes has been sent.
class Trials {
 public:
  struct Candidate {
    int own, peer;  // rails
    int preference;
    int64_t struck_at = 0;  // when it last failed as the connection's path

    enum State { kNone, kAsked, kConnecting, kProbing, kGood } state = kNone;
    std::unique_ptr<Path> path{};
    int64_t asked_at = 0, connected_at = 0, probed_at = 0, good_since = 0, retry_at = 0;
    int rounds = 0;       // of probes that it has passed
    uint32_t probes = 0;  // under way
    int failures = 0;     // in this search
  };

  // What trials need of their connection.
  class Owner {
   public:
    virtual std::unique_ptr<Path> make_path(int rail) = 0;  // null if the rail can't be used
    virtual bool can_try(int rail) const = 0;
    virtual void tell(const Notice& notice) = 0;

   protected:
    ~Owner() = default;
  };

  Trials(Transport& transport, Owner& owner) : transport_(transport), owner_(owner) {}

  // `own`: our rails, home first and then by distance.
  void plan(const std::vector<int>& own, int peer_home, RailSet peer_rails);
  bool planned() const { return !candidates_.empty(); }
  Candidate& home() { return candidates_.front(); }

  // Go on looking for any path; the winner once there is one. `after_failure`: else home gets more time.
  Candidate* search(int64_t now, bool after_failure);
  // Whether every pair that may be tried has failed several times in this search.
  bool exhausted() const;
  // Go on trying home; true once it has been good for `hold` ms.
  bool home_is_back(int64_t now, int64_t hold);
  // The connection's path over this pair has failed. `silent`: nothing tells at which end.
  void strike(const Candidate& candidate, int64_t now, bool silent);
  void answered(const Notice& notice, int64_t now);
  // Drop all trials. `quietly`: the peer drops its own at the switch.
  void end(bool quietly = false);
  void leave(const Rail& rail);

 private:
  void advance(Candidate& candidate, int64_t now, int64_t pause);
  void probe(Candidate& candidate, int64_t now);
  void refused(Candidate& candidate, int64_t now);
  void fail(Candidate& candidate, int64_t retry_at);
  void drop(Candidate& candidate, bool quietly);

  Transport& transport_;
  Owner& owner_;
  std::vector<Candidate> candidates_;
  enum class Mode { kIdle, kOneByOne, kAllAtOnce, kHome } mode_ = Mode::kIdle;
  bool strict_ = false;  // a first trial must pass several rounds
};

}  // namespace cwsnap::rdma
