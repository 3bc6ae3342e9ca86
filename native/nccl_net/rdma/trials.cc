#include "trials.h"

#include <algorithm>
#include <tuple>

namespace cwsnap::rdma {
namespace {

// All in ms.
constexpr int64_t kNextCandidate = 25;  // of silence, after which another trial begins beside this one
constexpr int64_t kSlowSetup = 100;     // the same while its queue pairs are being made
constexpr int64_t kGrace = 10;          // that a good trial waits for a better one's probe
constexpr int64_t kGraceAfterStrike = 60;
constexpr int64_t kProbeEach = 50, kRetryRefused = 50, kRetryHome = 300;
constexpr int64_t kForgiven = 60'000, kVerdictHolds = 1000;
// A rail that loses a third of its packets often passes one round of probes, and the path then costs a whole alarm.
constexpr int kRounds = 4;
constexpr int64_t kRoundsFor = 15;  // after which a slow rail begins no further round

}  // namespace

void Trials::plan(const std::vector<int>& own, int peer_home, RailSet peer_rails) {
  if (planned()) return;
  const int home = own.front();
  const auto add = [&](int from, int to, int preference) {
    const auto same = [&](const Candidate& one) { return one.own == from && one.peer == to; };
    if ((peer_rails & only(to)) && std::none_of(candidates_.begin(), candidates_.end(), same))
      candidates_.push_back({from, to, preference});
  };
  candidates_.push_back({home, peer_home, 0});
  // Each sender of a rail begins with another backup, so that they spread. Far ones come last all the same.
  const unsigned turn = transport_.homed[home]++;
  const bool routed = transport_.options.routed || home != peer_home;
  const int backups = static_cast<int>(own.size()) - 1;
  for (int i = 0; i < backups; ++i) {
    const int rail = own[1 + (i + turn) % backups];
    const bool far = transport_.ports[rail].socket != transport_.ports[home].socket;
    const int preference = 1 + i + (far ? 4 * kMostRails : 0);
    if (routed) add(rail, peer_home, preference);
    add(rail, rail, preference + 2 * kMostRails);
  }
  for (int i = 0; routed && i < kMostRails; ++i) add(home, static_cast<int>((i + turn) % kMostRails), kMostRails + i);
}

// Where rails are routed, a lossy NIC would else be chosen again with each of its partners.
void Trials::strike(const Candidate& failed, int64_t now, bool silent) {
  for (Candidate& one : candidates_) {
    const bool itself = &one == &failed;
    if (!itself && !(silent && (one.own == failed.own || one.peer == failed.peer))) continue;
    one.struck_at = transport_.verdicts[one.own][one.peer].struck_at = now - !itself;
  }
}

Trials::Candidate* Trials::search(int64_t now, bool after_failure) {
  if (mode_ == Mode::kIdle || mode_ == Mode::kHome) {
    end();
    mode_ = after_failure && transport_.may_try_all(now) ? Mode::kAllAtOnce : Mode::kOneByOne;
    strict_ = after_failure;
  }
  // A lossy rail passes a trial and then stalls. So those that have failed come last, and of them the latest.
  const auto rank = [&](const Candidate* one) {
    const Verdict& verdict = transport_.verdicts[one->own][one->peer];
    const auto within = [&](int64_t span, int64_t at) { return now - at < span ? at : 0; };
    const int64_t struck_at = std::max(within(kForgiven, one->struck_at), within(kVerdictHolds, verdict.struck_at));
    return std::tuple(struck_at, within(kVerdictHolds, verdict.failed_at) > verdict.worked_at, one->preference);
  };
  std::vector<Candidate*> order;
  for (Candidate& one : candidates_) order.push_back(&one);
  std::sort(order.begin(), order.end(), [&](auto* one, auto* other) { return rank(one) < rank(other); });

  const int64_t patience = after_failure ? kNextCandidate : transport_.settings.suspect_ms;
  bool may_begin = true;
  int64_t better_since = 0;  // the latest probe of a better trial
  for (Candidate* one : order) {
    if (one->state != Candidate::kNone || may_begin) advance(*one, now, 0);
    if (one->good_since) {
      const int64_t grace = std::get<0>(rank(one)) ? kGraceAfterStrike : kGrace;
      if (now - std::min(better_since, one->good_since) >= grace) return one;
      may_begin = false;
    } else if (one->state != Candidate::kNone && !one->failures) {
      better_since = std::max(better_since, one->state == Candidate::kProbing ? one->probed_at : now);
      const bool late = one->state == Candidate::kProbing ? now - one->probed_at >= patience
                                                          : after_failure && now - one->asked_at >= kSlowSetup;
      if (mode_ == Mode::kOneByOne && !late) may_begin = false;
    }
  }
  return nullptr;
}

bool Trials::exhausted() const {
  return std::all_of(candidates_.begin(), candidates_.end(),
                     [&](const Candidate& one) { return one.failures >= 3 || !owner_.can_try(one.own); });
}

bool Trials::home_is_back(int64_t now, int64_t hold) {
  if (mode_ != Mode::kHome) end();
  mode_ = Mode::kHome;
  strict_ = false;
  advance(home(), now, kRetryHome);
  return home().state == Candidate::kGood && now - home().good_since >= hold;
}

// `pause`: ms between a silent trial and the next.
void Trials::advance(Candidate& one, int64_t now, int64_t pause) {
  if (!owner_.can_try(one.own)) return drop(one, false);
  if (one.state == Candidate::kNone) {
    if (now < one.retry_at) return;
    if (!(one.path = owner_.make_path(one.own))) return fail(one, now + std::max(pause, kRetryRefused));
    Notice open{Notice::kOpen, static_cast<uint8_t>(one.own), static_cast<uint8_t>(one.peer)};
    open.path = one.path->id;
    open.endpoint = one.path->own;
    owner_.tell(open);
    one.state = Candidate::kAsked;  // for as long as it takes: a stopped peer answers later
    one.asked_at = now;
    one.rounds = 0;
  } else if (one.state == Candidate::kConnecting) {
    one.connected_at = now;
    if (const auto connected = one.path->connected()) *connected ? probe(one, now) : refused(one, now);
  } else if (one.state == Candidate::kGood) {
    if (now - one.probed_at >= kProbeEach) probe(one, now);
  } else if (one.state == Candidate::kProbing) {
    Verdict& verdict = transport_.verdicts[one.own][one.peer];
    for (verbs::Completion found; one.probes && one.path->poll(&found, 1) == 1; --one.probes)
      if (found.status) return fail(one, now + std::max(pause, kRetryRefused));
    if (!one.probes) {
      // Only the first time: a lossy rail is better than none.
      if (strict_ && !one.failures && ++one.rounds < kRounds && now - one.connected_at < kRoundsFor)
        return probe(one, now);
      one.state = Candidate::kGood;
      if (!one.good_since) one.good_since = now;
      verdict.worked_at = now;
      return;
    }
    if (now - one.probed_at >= kNextCandidate) verdict.failed_at = now;
    // The NIC would send the probe again only after seconds.
    if (now - one.probed_at > transport_.settings.suspect_ms << (one.failures >= 4)) fail(one, now + pause);
  }
}

// Full-sized packets on every queue pair: a path may lose only those, and each queue pair has its own route.
void Trials::probe(Candidate& one, int64_t now) {
  const Path& path = *one.path;
  const void* scratch = reinterpret_cast<const Mailbox*>(path.own.mailbox)->scratch;
  const size_t mtu = size_t{128} << std::min<int>({path.own.address.mtu, path.peer.address.mtu, 5});
  verbs::Segment packets = path.here(scratch, 2 * mtu);
  verbs::SendRequest request{};
  prepare(request, kWorkProbe, verbs::kWrite, packets, path.there(scratch), path.peer.key);
  request.send_flags = verbs::kSignaled;
  one.state = Candidate::kProbing;
  one.probed_at = now;
  for (one.probes = 0; one.probes < path.own.count; ++one.probes)
    if (!path.send(one.probes, request)) return fail(one, now + kRetryRefused);
}

void Trials::answered(const Notice& notice, int64_t now) {
  for (Candidate& one : candidates_) {
    if (one.state != Candidate::kAsked || one.path->id != notice.path) continue;
    if (notice.kind != Notice::kOpened) return refused(one, now);
    one.path->begin_connect(notice.endpoint, [&transport = transport_] { transport.hurry(); });
    one.state = Candidate::kConnecting;
  }
}

void Trials::refused(Candidate& one, int64_t now) {
  transport_.verdicts[one.own][one.peer].failed_at = now;
  // Counted from the start: on RoCE a dead rail refuses only after a second.
  fail(one, one.asked_at + (mode_ == Mode::kHome || one.failures >= 4 ? kRetryHome : kRetryRefused));
}

void Trials::fail(Candidate& one, int64_t retry_at) {
  drop(one, false);
  ++one.failures;
  one.retry_at = retry_at;
}

void Trials::drop(Candidate& one, bool quietly) {
  if (one.path && !quietly) {
    Notice close{Notice::kClose};
    close.path = one.path->id;
    owner_.tell(close);
  }
  one.path.reset();
  one.state = Candidate::kNone;
  one.good_since = 0;
}

void Trials::end(bool quietly) {
  if (mode_ == Mode::kIdle) return;
  mode_ = Mode::kIdle;
  for (Candidate& one : candidates_) {
    drop(one, quietly);
    one.retry_at = one.failures = 0;
  }
}

void Trials::leave(const Rail& rail) {
  for (Candidate& one : candidates_)
    if (one.own == rail.number) drop(one, false);
}

}  // namespace cwsnap::rdma
