#include "places.h"

#include <algorithm>
#include <mutex>
#include <numeric>
#include <tuple>

namespace cwsnap::rdma {
namespace {

// A dead NIC keeps its place, so that the others keep the numbers by which peers know them, and it may come back.
// On a host with other names, absent ports only fill NCCL's count.
void add_absent(std::vector<Port>& found, const Places& before) {
  const auto among = [](const std::vector<Port>& ports, const Port& port) {
    return std::any_of(ports.begin(), ports.end(), [&](const Port& one) { return one.name == port.name; });
  };
  const bool alike = std::all_of(found.begin(), found.end(), [&](const Port& one) { return among(before.ports, one); });
  for (size_t place = 0; place < before.ports.size(); ++place) {
    Port port = before.ports[place];
    if (among(found, port) || (!alike && found.size() >= before.shown.size())) continue;
    port.active = false;
    found.insert(alike ? found.begin() + std::min(place, found.size()) : found.end(), port);
  }
}

}  // namespace

Places find_places(const Options& options) {
  static std::mutex mutex;
  // Never destroyed: NCCL may be at work while the process exits.
  static auto& known = *new std::pair<std::string, Places>;
  const std::lock_guard lock(mutex);
  Places now{find_ports(options), {}};
  // With another NCCL_IB_HCA, the job means other ports.
  const Places before = known.first == options.devices ? known.second : Places{};
  add_absent(now.ports, before);
  const auto rank = [&](int number) {
    const bool was_shown = std::count(before.shown.begin(), before.shown.end(), number);
    return std::tuple(now.ports[number].spare, !now.ports[number].active, !was_shown, number);
  };
  now.shown.resize(now.ports.size());
  std::iota(now.shown.begin(), now.shown.end(), 0);
  std::sort(now.shown.begin(), now.shown.end(), [&](int one, int other) { return rank(one) < rank(other); });
  const size_t active =
      std::count_if(now.ports.begin(), now.ports.end(), [](const Port& one) { return one.active && !one.spare; });
  now.shown.resize(before.shown.empty() ? active : before.shown.size());
  std::sort(now.shown.begin(), now.shown.end());
  // A port that is down reports the lowest speed, by which NCCL would plan until the next take.
  for (size_t i = 0; i < before.shown.size(); ++i)
    if (Port& port = now.ports[now.shown[i]]; !port.active) port.speed = before.ports[before.shown[i]].speed;
  known = {options.devices, now};
  return now;
}

}  // namespace cwsnap::rdma
