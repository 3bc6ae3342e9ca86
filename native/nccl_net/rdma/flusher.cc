#include "flusher.h"

#include <algorithm>
#include <utility>

#include "../settings.h"

namespace cwsnap::rdma {
namespace {

constexpr int64_t kAfterFailure = 15;  // ms: no answer can come, and a write needs microseconds

}  // namespace

Flusher::Ticket Flusher::begin(RailSet rails, const void* data, const Memory& memory) {
  const Ticket ticket{++tickets_, rails};
  for (; rails; rails &= rails - 1) {
    const int rail = __builtin_ctz(rails);
    Lane& lane = lanes_[rail];
    lane.begun = ticket.number;
    if (!lane.path || !memory.on[rail]) continue;
    verbs::Segment byte = lane.path->here(reinterpret_cast<Mailbox*>(lane.path->own.mailbox)->scratch, 1);
    verbs::SendRequest read;
    prepare(read, ticket.number, verbs::kRead, byte, reinterpret_cast<uintptr_t>(data), memory.on[rail]->rkey);
    read.send_flags = verbs::kSignaled;
    lane.failed |= !lane.path->send(0, read);
  }
  return ticket;
}

void Flusher::poll(Lane& lane) {
  for (verbs::Completion found; lane.path && lane.done < lane.begun && lane.path->poll(&found, 1) == 1;) {
    lane.failed |= found.status != 0;
    if (!found.status) lane.done = std::max(lane.done, found.wr_id);
  }
}

bool Flusher::is_done(const Ticket& ticket) {
  bool done = true;
  for (RailSet rails = ticket.rails; rails; rails &= rails - 1) {
    Lane& lane = lanes_[__builtin_ctz(rails)];
    if (lane.done < ticket.number) poll(lane);
    done &= lane.done >= ticket.number;
  }
  return done;
}

void Flusher::prepare_rail(Rail& rail, const Options& options, const Memory& mailbox) {
  Lane& lane = lanes_[rail.number];
  if (lane.path) return;
  lane.path = Path::make(rail, options, {1, kSlots, 1}, 0, mailbox, -1);
  if (lane.path && !lane.path->connect(lane.path->own)) lane.path.reset();
  lane.failed = false;
}

void Flusher::expire(int64_t now, int64_t patience) {
  for (Lane& lane : lanes_) {
    poll(lane);
    if (lane.done >= lane.watched) {
      lane.watched = lane.begun;
      lane.since = now;
    } else if (now - lane.since >= (lane.failed || !lane.path || !lane.path->rail.up ? kAfterFailure : patience)) {
      if (lane.path) warn(lane.path->rail.port.name + " has not answered a flush of GPU memory; going on without");
      lane.path.reset();
      lane.done = std::exchange(lane.watched, lane.begun);
      lane.since = now;
    }
  }
}

}  // namespace cwsnap::rdma
