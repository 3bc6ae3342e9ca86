// The receiver's slow path: it answers the sender's trials, reports what only it can see, and fences at a switch.
#include <algorithm>
#include <utility>

#include "receive_end.h"

namespace cwsnap::rdma {
namespace {

constexpr int64_t kRemakeFlusher = 1000;  // ms

}  // namespace

ReceiveEnd::ReceiveEnd(Transport& transport, Comm& control) : Connection(transport, control) {
  for (Receive& receive : receives_) static_cast<Pending&>(receive) = {this, Pending::kReceive};
  Notice rails{Notice::kRails, 0, static_cast<uint8_t>(home_)};
  rails.bits = rails_;
  say(rails);
}

void ReceiveEnd::on_notice(const Notice& notice) {
  if (notice.kind == Notice::kOpen) open_trial(notice);
  if (notice.kind == Notice::kSwitch) switch_to(notice.path);
  if (notice.kind != Notice::kClose) return;
  for (auto& [rails, trial] : trials_)
    if (trial && trial->id == notice.path) trial.reset();
}

void ReceiveEnd::open_trial(const Notice& notice) {
  const Endpoint& peer = notice.endpoint;
  const bool last_resort = notice.count == 1;
  if (notice.sender_rail < kMostRails && may_use(notice.receiver_rail, last_resort) &&
      peer.count - 1 < kMostQueuePairs) {
    auto& trial = trials_[{notice.sender_rail, notice.receiver_rail}];
    trial = Path::make(*transport.rails[notice.receiver_rail], transport.receiver_options,
                       {peer.count, kSlots, kSlots + 1}, notice.path, *mailbox_memory_, peer.traffic_class);
    if (trial) trial->begin_connect(peer, [&shared = transport] { shared.hurry(); });
  }
  unanswered_.push_back(notice.path);
}

void ReceiveEnd::answer_trials() {
  for (const uint64_t id : std::exchange(unanswered_, {})) {
    const auto trial = std::find_if(trials_.begin(), trials_.end(),
                                    [&](const auto& one) { return one.second && one.second->id == id; });
    const std::optional<bool> connected = trial == trials_.end() ? false : trial->second->connected();
    if (!connected) {
      unanswered_.push_back(id);
      continue;
    }
    Notice answer{*connected ? Notice::kOpened : Notice::kRefused};
    answer.path = id;
    if (*connected) answer.endpoint = trial->second->own;
    say(answer);
  }
}

void ReceiveEnd::fence() {
  path_->drain([this](const verbs::Completion& completion) { take(completion); });
  unflushed_ |= only(path_->rail.number);
  left_at_ticket_ = flushes_begun_;
}

// Only after the fence is it final what has arrived. The other messages are granted anew, with the new rail's keys.
void ReceiveEnd::switch_to(uint64_t id) {
  std::unique_ptr<Path> next;
  for (auto& [rails, trial] : trials_)
    if (trial && trial->id == id && trial->connected().value_or(false)) next = std::move(trial);
  Notice answer{Notice::kSwitched};
  answer.path = path_id_ = id;
  {
    const std::lock_guard inside(gate_);
    if (next && transport.needs_flusher(next->rail))
      flusher_.prepare_rail(next->rail, transport.options, *mailbox_memory_);
    replace_path(std::move(next));
    transport.close_failed();  // the fence, if the queue pairs could not be destroyed
    answer.count = granted_;
    for (uint64_t number = granted_ - std::min<uint64_t>(granted_, kSlots); number < granted_; ++number) {
      const Receive& receive = receives_[number % kSlots];
      if (receive.state != Receive::kOpen) continue;
      answer.bits |= uint64_t{1} << number % kSlots;
      if (path_) grant(receive);
    }
  }
  say(answer);
  trials_.clear();
  told_broken_ = told_leave_ = told_silent_ = false;
}

void ReceiveEnd::report(Notice::Kind kind) {
  Notice notice{kind};
  notice.path = path_id_;
  say(notice);
}

bool ReceiveEnd::on_tick(int64_t now) {
  answer_trials();
  const int64_t suspect = transport.settings.suspect_ms;
  if (flushes_begun_ != flushes_ended_) {
    const std::lock_guard inside(gate_);
    flusher_.expire(now, suspect);
  }
  if (path_ && transport.needs_flusher(path_->rail) && !flusher_.has(path_->rail) &&
      now - flusher_made_at_ >= kRemakeFlusher) {
    const std::lock_guard inside(gate_);
    flusher_.prepare_rail(path_->rail, transport.options, *mailbox_memory_);
    flusher_made_at_ = now;
  }
  if (!path_id_ || told_broken_) return false;
  if (const char* why = fault()) {
    if (path_) note_event(path_->rail, why, true);
    told_broken_ = true;
    report(Notice::kBroken);
  } else if (path_->rail.disabled && !std::exchange(told_leave_, true)) {
    report(Notice::kLeave);
  } else if (silence(now) > suspect && now - told_silent_at_ > suspect / 4 && control.control_is_idle()) {
    // Again and again: a sender with work of its own under way does not listen.
    if (!std::exchange(told_silent_, true)) note_event(path_->rail, "silent", true);
    told_silent_at_ = now;
    report(Notice::kSilent);
  }
  return false;
}

void ReceiveEnd::leave(const Rail& rail) {
  for (auto& [rails, trial] : trials_)
    if (trial && &trial->rail == &rail) trial.reset();
  const std::lock_guard inside(gate_);
  Connection::leave(rail);
  flusher_.leave(rail);
}

uint64_t ReceiveEnd::complete_below() {
  const std::lock_guard inside(gate_);
  uint64_t below = granted_;
  for (const Receive& receive : receives_)
    if (receive.state == Receive::kOpen) below = std::min(below, receive.number);
  return below;
}

}  // namespace cwsnap::rdma
