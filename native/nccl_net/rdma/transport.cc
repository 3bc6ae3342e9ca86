#include "transport.h"

#include <sys/epoll.h>
#include <sys/timerfd.h>
#include <unistd.h>

#include <stdexcept>
#include <utility>

#include "../nics.h"
#include "connection.h"

namespace cwsnap::rdma {
namespace {

constexpr int64_t kUsualTick = 20'000, kUrgentTick = 500;  // us
constexpr int64_t kStall = 50, kReopen = 500;              // ms

}  // namespace

Transport::Transport(Loop& loop, const Settings& settings)
    : settings(settings), options(Options::read()), loop_(loop) {
  adopt(find_places(options));
}

void Transport::adopt(const Places& places) {
  former_ports_.push_back(std::exchange(ports, places.ports));
  shown = places.shown;
  rails.resize(ports.size());
  for (int number = 0; number < static_cast<int>(ports.size()); ++number)
    if (!rails[number]) rails[number] = std::make_unique<Rail>(loop_, number, ports[number], [this] { tick(); });
  for (const int number : shown) ports[number].active = true;  // one that is down for now is still a backup
  for (const int number : shown) {
    std::string backups;
    for (const int other : backups_of(number, ports, options)) backups += " " + ports[other].name;
    if (backups.empty())
      warn(ports[number].name + " has no backup, so the job waits if it fails. CWSNAP_NET_BACKUPS names some");
    else
      info("RDMA over " + ports[number].name + ", with the backups" + backups);
  }
}

void Transport::add(Connection* connection, RailSet used) {
  if (connections_.empty()) {
    timer_ = timerfd_create(CLOCK_MONOTONIC, TFD_CLOEXEC | TFD_NONBLOCK);
    loop_.watch(timer_, EPOLLIN, this);
    ticked_at_ = now_ms();
  }
  connections_.insert(connection);
  for (auto& rail : rails) rail->users += (used & only(rail->number)) != 0;
  open_rails(now_ms());
  set_timer(kUrgentTick);
}

void Transport::remove(Connection* connection, RailSet used) {
  connections_.erase(connection);
  close_failed();
  for (auto& rail : rails) {
    if (!(used & only(rail->number)) || --rail->users) continue;
    registry.close(*rail);
    rail->open_at = 0;
  }
  if (!connections_.empty()) return;
  loop_.close(timer_);
  timer_ = -1;
}

void Transport::open_rails(int64_t now) {
  for (auto& rail : rails) {
    if (!rail->users || rail->context || resting_ || now < rail->open_at) continue;
    // An attempt can be slow: a sick NIC, or much memory before the part that it refuses. Others need this thread.
    const int64_t began = now_ms();
    if (!registry.open(*rail)) rail->open_at = now_ms() + std::max(kReopen, 10 * (now_ms() - began));
  }
}

void Transport::close_failed() {
  for (auto& rail : rails) {
    if (!rail->fatal) continue;
    warn(rail->port.name + " has failed; it is opened anew when that is possible");
    for (Connection* connection : connections_) connection->leave(*rail);
    registry.close(*rail);
    rail->open_at = now_ms() + kReopen;
  }
}

void Transport::rest() {
  resting_ = true;
  for (auto& rail : rails) {
    for (Connection* connection : connections_) connection->leave(*rail);
    registry.close(*rail);
  }
  registry.each_dmabuf(&Dmabuf::close);
}

// A connection whose NICs are all dead waits for their repair, as at any time. A refusal of memory would not end.
void Transport::register_again() {
  registry.each_dmabuf(&Dmabuf::reopen);
  RailSet opened = 0;
  std::map<int, std::string> refusals;
  for (auto& rail : rails) {
    std::string refusal;
    if (rail->users && registry.open(*rail, &refusal)) opened |= only(rail->number);
    if (!refusal.empty()) refusals[rail->number] = refusal;
  }
  for (const Connection* connection : connections_)
    for (const auto& [rail, why] : refusals)
      if (const RailSet own = connection->usable_rails(); own & only(rail) && !(own & opened))
        throw std::runtime_error(why);
}

void Transport::resume() {
  if (!resting_) return;
  const Places places = find_places(options);  // this may be another host now
  if (connections_.empty()) adopt(places);
  std::vector<Port> before;
  for (const auto& rail : rails) before.push_back(rail->port);
  const std::vector<Port> found = without_newcomers(places.ports, before);
  if (found.size() != rails.size())
    throw std::runtime_error("this process had " + std::to_string(rails.size()) + " RDMA ports and finds " +
                             std::to_string(found.size()));
  for (auto& rail : rails) {
    rail->port = found[rail->number];
    rail->open_at = 0;
  }
  try {
    register_again();
  } catch (const std::runtime_error&) {
    rest();
    throw;
  }
  resting_ = false;
  for (auto& row : verdicts) std::fill(std::begin(row), std::end(row), Verdict{});
  tried_all_at_ = 0;  // its clock may be another one too
  ticked_at_ = now_ms();
  hurry();
}

void Transport::set_disabled(const std::string& name, bool disabled) {
  for (auto& rail : rails) {
    if (rail->port.name != name) continue;
    rail->disabled = disabled;
    return hurry();
  }
  throw std::runtime_error("this process has no such RDMA port");
}

bool Transport::may_try_all(int64_t now) {
  if (tried_all_at_ && now - tried_all_at_ < settings.suspect_ms) return false;
  tried_all_at_ = now;
  return true;
}

void Transport::hurry() {
  loop_.post([this] { set_timer(1); });
}

void Transport::set_timer(int64_t us) {
  const itimerspec when{{}, {0, us * 1000}};
  if (timer_ >= 0) timerfd_settime(timer_, 0, &when, nullptr);
}

void Transport::ready(uint32_t) { tick(); }

void Transport::tick() {
  if (resting_) return set_timer(0);
  const int64_t now = now_ms(), missed = now - ticked_at_ > kStall ? now - ticked_at_ : 0;
  ticked_at_ = now;
  close_failed();
  open_rails(now);
  bool urgent = false;
  for (Connection* connection : connections_) urgent |= connection->tick(now, missed);
  close_failed();
  set_timer(urgent ? kUrgentTick : kUsualTick);  // which also clears the last expiry
}

std::string Transport::describe() const {
  std::string text;
  for (const auto& rail : rails)
    text += std::string(text.empty() ? "" : ",") + "{\"nic\":\"" + rail->port.name +
            "\",\"address\":\"\",\"carrier\":" +
            ((rail->context ? rail->up : rail->port.active) ? "true" : "false") +
            ",\"disabled\":" + (rail->disabled ? "true" : "false") + "}";
  return text;
}

}  // namespace cwsnap::rdma
