// The sender's slow path: when to leave a path, and the switch to another. The first connection, failover and failback
// are the same operation.
//
// A connection leaves a disabled rail once a trial elsewhere has succeeded. Without a working path it tries disabled
// rails too, after each other pair has failed three times.
//
// While away from home, the sender keeps a trial there, and returns when that has been good for 0.5 s. If home fails
// within 5 s of a return, that time doubles, up to 32 s.
//
// The alarm for silence also waits for the time that the largest message takes at 1 Gbit/s. After three silent paths
// in a row, the wait doubles with each, up to 64 times as long, so that a slow link still gets its message through.
#include <algorithm>
#include <utility>

#include "../auth.h"
#include "send_end.h"

namespace cwsnap::rdma {
namespace {

// All in ms.
// For which home must be good before a failback; doubled by each relapse. On RoCE, ARP may need a second before.
constexpr int64_t kHold = 500;
constexpr int64_t kRelapse = 5000;    // after a failback, within which a failure is one
constexpr int64_t kWarnAfter = 10'000;
constexpr int64_t kHurryFor = 1000;   // after an alarm
constexpr int kMostDoublings = 6;
constexpr uint64_t kSlowestBytesPerMs = 125'000;  // 1 Gbit/s: a connection's share of a busy link

}  // namespace

std::unique_ptr<Path> SendEnd::make_path(int rail) {
  uint64_t id;
  fill_random(&id, sizeof id);
  const auto count = static_cast<uint32_t>(transport.options.queue_pairs);
  const uint32_t sends = (kSlots + count - 1) / count * (abi::kMostReceives + 1);
  return Path::make(*transport.rails[rail], transport.options, {count, sends, 1}, id, *mailbox_memory_, traffic_class_);
}

void SendEnd::tell(const Notice& notice) {
  Notice told = notice;
  told.count = last_resort_;
  say(told);
}

// Paths that pass their trials and then fail, one after the other, are one outage: else we would never give up.
void SendEnd::raise_alarm(const char* why, bool silent, int64_t now) {
  if (!broken_here_or_there_ && !silent_ && !doubted_) alarm_at_ = now;
  (silent ? silent_ : broken_here_or_there_) = true;
  if (!path_ || std::exchange(struck_, true)) return;
  trials_.strike(*present_, now, silent);
  note_event(path_->rail, why, true);
  if (present_ == &trials_.home())
    relapses_ = now - switched_at_ < kRelapse ? std::min(relapses_ + failed_back_, kMostDoublings) : 0;
}

void SendEnd::note_working() {
  doubted_ = warned_ = false;
  fruitless_ = 0;
}

void SendEnd::watch(int64_t now) {
  const int64_t waited = silence(now), suspect = transport.settings.suspect_ms;
  if (progressed_at_ == now) silent_ = false;  // a false alarm, if any
  // By then the receiver would have complained of lost grants.
  const bool idle = !outstanding_ && !silent_ && !broken_here_or_there_ && now - switched_at_ > kHurryFor + 2 * suspect;
  if (progressed_at_ == now || idle) note_working();
  if (const char* why = fault()) raise_alarm(why, false, now);
  if (waited <= suspect || silent_) return;
  // A replay starts from the beginning, so a message that is merely slow must get more time.
  uint64_t largest = 0;
  {
    const std::lock_guard inside(gate_);
    for (const Message& message : messages_) largest = std::max(largest, message.done ? 0 : message.bytes);
  }
  const int doublings = std::clamp(fruitless_ - 2, 0, kMostDoublings);
  if (waited <= (suspect + static_cast<int64_t>(largest / kSlowestBytesPerMs)) << doublings) return;
  raise_alarm("silent", true, now);
}

// False once the outage has lasted too long.
bool SendEnd::waits_on(int64_t now) {
  const bool too_long = now - alarm_at_ > transport.settings.give_up_ms;
  if (!too_long && (now - alarm_at_ <= kWarnAfter || std::exchange(warned_, true))) return true;
  const std::string what = "no RDMA path from " + transport.rails[home_]->port.name + " or a backup to a peer for " +
                           std::to_string((now - alarm_at_) / 1000) + " s";
  const char* hint = !present_  ? ". Check NCCL_IB_HCA and NCCL_IB_GID_INDEX on both hosts"
                     : doubted_ ? ". Paths have passed their trials and carried no message; NCCL_DEBUG=INFO says why"
                                : "";
  if (too_long)
    give_up("gave up: " + what + hint, abi::kRemoteError);
  else
    warn(what + hint + ". Still trying");
  return !too_long;
}

bool SendEnd::on_tick(int64_t now) {
  if (const int64_t stopped = now - std::exchange(ticked_at_, now); stopped > kHurryFor)
    alarm_at_ = std::min(now, alarm_at_ + stopped);  // a process that did not run did not try
  if (!trials_.planned() || asked_) return false;
  if (control.awaits_peer()) {  // no outage, and nobody would answer a trial
    alarm_at_ = now;
    return false;
  }
  watch(now);
  if (replaying_) {  // NCCL may not be calling us
    const std::lock_guard inside(gate_);
    replay();
    replaying_ = open_ && posted_ != filled_;
  }
  const bool failed = alarmed();
  if (failed && !waits_on(now)) return false;
  last_resort_ = false;  // `exhausted` is about the enabled rails
  last_resort_ = failed && trials_.exhausted();
  if (failed || peer_leaves_ || path_->rail.disabled) {
    if (Trials::Candidate* winner = trials_.search(now, failed && present_)) {
      switch_to(*winner, now);
      return false;
    }
    return failed && now - alarm_at_ < kHurryFor;
  }
  if (present_ == &trials_.home())
    trials_.end();
  else if (trials_.home_is_back(now, kHold << relapses_))
    switch_to(trials_.home(), now);
  return false;
}

void SendEnd::switch_to(Trials::Candidate& winner, int64_t now) {
  failed_back_ = &winner == &trials_.home() && !broken_here_or_there_ && !silent_;
  fruitless_ += silent_;
  doubted_ = broken_here_or_there_ || silent_;
  Notice notice{Notice::kSwitch};
  notice.path = asked_ = winner.path->id;
  {
    const std::lock_guard inside(gate_);
    open_ = false;
    replace_path(std::move(winner.path));
    const int adaptive = transport.options.adaptive_routing;
    const bool splits = adaptive < 0 ? !path_->rail.port.ethernet : adaptive;
    split_above_ = splits ? transport.options.adaptive_above : UINT32_MAX;
  }
  use_of(path_->rail).peer_rail = winner.peer;
  transport.close_failed();  // the fence, if the queue pairs could not be destroyed; it may take the new path too
  say(notice);
  trials_.end(true);
  present_ = &winner;
  switched_at_ = now;
  broken_here_or_there_ = silent_ = peer_leaves_ = struck_ = false;
}

// The receiver has fenced the old path. What had arrived by then is complete, and its buffers may be in use again.
void SendEnd::switched(const Notice& answer) {
  const std::lock_guard inside(gate_);
  asked_ = 0;
  posted_ = filled_;
  for (Message& message : messages_) {
    if (message.number >= filled_) continue;
    const bool missing = message.number + kSlots >= answer.count && answer.bits >> message.number % kSlots & 1;
    if (missing && message.done)
      return give_up("the peer's NIC has acknowledged a message and then lost it", abi::kRemoteError);
    if (missing) {
      posted_ = std::min(posted_, message.number);
    } else if (!message.done) {
      finish(message);
      doubted_ = false;
    }
  }
  replaying_ = open_ = path_ != nullptr;
  switched_at_ = now_ms();
  connected_.store(true, std::memory_order_release);
}

void SendEnd::on_notice(const Notice& notice) {
  const int64_t now = now_ms();
  const bool present = path_ && path_->id == notice.path;
  if (notice.kind == Notice::kRails && notice.receiver_rail < kMostRails) {
    std::vector<int> own;
    for (const RailUse& use : uses_) own.push_back(use.rail);
    trials_.plan(own, notice.receiver_rail, static_cast<RailSet>(notice.bits));
  } else if (notice.kind == Notice::kOpened || notice.kind == Notice::kRefused) {
    trials_.answered(notice, now);
  } else if (notice.kind == Notice::kSwitched && asked_ && notice.path == asked_) {
    switched(notice);
  } else if (notice.kind == Notice::kBroken && present) {
    raise_alarm("lost by the peer", false, now);
  } else if (notice.kind == Notice::kSilent && present && !outstanding_) {  // else our own timer decides
    raise_alarm("silent", true, now);
  } else if (notice.kind == Notice::kLeave && present) {
    peer_leaves_ = true;
  }
}

void SendEnd::leave(const Rail& rail) {
  trials_.leave(rail);
  const std::lock_guard inside(gate_);
  Connection::leave(rail);
  open_ &= path_ != nullptr;
}

// The receiver has closed its end, perhaps before its NIC had acknowledged everything.
void SendEnd::peer_has(uint64_t below) {
  const std::lock_guard inside(gate_);
  open_ = false;
  replace_path(nullptr);
  for (Message& message : messages_)
    if (message.number < std::min(below, filled_)) finish(message);
}

bool SendEnd::drain() {
  const std::lock_guard inside(gate_);
  draining_ = true;
  if (path_) poll();
  return !outstanding_;
}

void SendEnd::wake() {
  Connection::wake();
  alarm_at_ = now_ms();
  trials_.end();
  if (!path_) present_ = nullptr;  // no path has failed, so the search begins at home, as the first did
  const std::lock_guard inside(gate_);
  draining_ = false;
}

}  // namespace cwsnap::rdma
