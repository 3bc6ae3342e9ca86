#include "path.h"

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <thread>

#include "../auth.h"

namespace cwsnap::rdma {
namespace {

constexpr int64_t kDrainPatience = 100;  // ms; a living NIC needs microseconds
constexpr int64_t kMarkerUsual = 1000;   // us
constexpr uint8_t kRnrPause = 12;        // 0.64 ms
constexpr uint8_t kForEver = 7;

}  // namespace

std::unique_ptr<Path> Path::make(Rail& rail, const Options& options, Shape shape, uint64_t id, const Memory& mailbox,
                                 int traffic_class) {
  const auto& ibv = verbs::library();
  if (!rail.context || rail.fatal || !mailbox.on[rail.number]) return nullptr;
  const auto address = rail.address(options);
  if (!address) return nullptr;
  const auto pkey_index = find_pkey(rail.context, rail.port, options);
  if (!pkey_index) {
    rail.complain("is not in the partition of NCCL_IB_PKEY_VALUE");
    return nullptr;
  }
  std::unique_ptr<Path> path(new Path(rail, options, id));
  Endpoint& own = path->own;
  own = {*address, mailbox.address, mailbox.on[rail.number]->rkey, 0, 0, {}, traffic_class};
  path->mailbox_key_ = mailbox.on[rail.number]->lkey;
  fill_random(&own.psn, 3);  // queue pair numbers are reused, and a late packet must not fit the next one
  // After an error, every request comes back.
  const int completions = static_cast<int>(shape.queue_pairs * (shape.sends + shape.receives));
  const auto refused = [&rail](int error) {
    rail.complain("can't make a queue pair: " + verbs::reason(error));
    return nullptr;
  };
  if (!(path->cq_ = ibv.create_cq(rail.context, completions, nullptr, nullptr, 0))) return refused(errno);
  while (own.count < shape.queue_pairs) {
    verbs::QpInitAttr wanted{
        nullptr, path->cq_, path->cq_, nullptr, {shape.sends, shape.receives, 1, 1, 0}, verbs::kReliableConnection, 0};
    verbs::Qp* made = ibv.create_qp(rail.pd, &wanted);
    if (!made) return refused(errno);
    path->queue_pairs_[own.count] = made;
    own.queue_pairs[own.count++] = made->qp_num;
    verbs::QpAttr first{};
    first.qp_state = verbs::kInit;
    first.pkey_index = *pkey_index;
    first.port_num = rail.port.number;
    first.qp_access_flags = verbs::kRemoteWrite | verbs::kRemoteRead;
    const int mask = verbs::kState | verbs::kPkeyIndex | verbs::kPort | verbs::kAccessFlags;
    if (const int error = ibv.modify_qp(made, &first, mask)) return refused(error);
  }
  return path;
}

// The function does not refer to this Path, which it may outlive.
std::function<bool()> Path::connector(const Endpoint& to) {
  using namespace verbs;
  if (to.address.ethernet != own.address.ethernet)
    rail.complain(std::string(own.address.ethernet ? "is RoCE, and a peer's port is InfiniBand"
                                                   : "is InfiniBand, and a peer's port is RoCE") +
                  ". Choose ports of one kind with NCCL_IB_HCA");
  if (to.count != own.count || to.address.ethernet != own.address.ethernet) return [] { return false; };
  peer = to;
  QpAttr facts{};
  facts.path_mtu = std::min(own.address.mtu, peer.address.mtu);
  facts.ah_attr = route(rail.port, own.address, peer.address, options_, own.traffic_class);
  facts.rq_psn = peer.psn;
  facts.sq_psn = own.psn;
  facts.max_rd_atomic = facts.max_dest_rd_atomic = 1;
  facts.min_rnr_timer = kRnrPause;
  facts.rnr_retry = kForEver;
  facts.timeout = static_cast<uint8_t>(options_.timeout);
  facts.retry_cnt = static_cast<uint8_t>(options_.retries);
  return [facts, to, ours = queue_pairs_, &rail = rail]() mutable {
    for (uint32_t i = 0; i < to.count; ++i) {
      const auto move_to = [&](QpState state, int mask) {
        facts.qp_state = state;
        const int error = library().modify_qp(ours[i], &facts, kState | mask);
        if (error == ETIMEDOUT || error == ENETUNREACH || error == EHOSTUNREACH)
          rail.complain("has no route to a peer's address, or no answer to ARP");
        else if (error)
          rail.complain("can't connect a queue pair: " + reason(error));
        return !error;
      };
      facts.dest_qp_num = to.queue_pairs[i];
      if (!move_to(kReadyToReceive, kAddressVector | kPathMtu | kPeerQp | kReceivePsn | kMostPeerReads | kRnrTimer) ||
          !move_to(kReadyToSend, kTimeout | kRetryCount | kRnrRetry | kSendPsn | kMostReads))
        return false;
    }
    return true;
  };
}

void Path::begin_connect(const Endpoint& to, std::function<void()> done) {
  const auto task = std::make_shared<std::packaged_task<bool()>>(connector(to));
  connecting_ = task->get_future().share();
  rail.in_background([task, done = std::move(done)] {
    (*task)();
    done();
  });
}

std::optional<bool> Path::connected() const {
  if (!connecting_.valid() || connecting_.wait_for(std::chrono::seconds(0)) != std::future_status::ready) return {};
  return connecting_.get();
}

// A receive that is posted in the error state comes back after all earlier ones. Destroying the queue pair sooner
// could discard the completion of a message whose buffer the sender has already reused.
void Path::drain(const std::function<void(const verbs::Completion&)>& take) {
  const auto stop = [this](uint32_t i) {
    verbs::QpAttr failed{};
    failed.qp_state = verbs::kError;
    return !verbs::library().modify_qp(queue_pairs_[i], &failed, verbs::kState);
  };
  uint32_t markers = 0;
  for (uint32_t i = 0; i < own.count; ++i) markers += stop(i) && expect(i, kWorkMarker);
  const bool all_stopped = markers == own.count;
  const int64_t deadline = now_ms() + kDrainPatience;
  int64_t stop_again_at = now_us() + kMarkerUsual;
  for (verbs::Completion found;;) {
    const bool late = now_ms() > deadline;  // before the last poll, or a stall of ours would count
    if (poll(&found, 1) == 1) {
      markers -= found.wr_id == kWorkMarker;
      if (!found.status) take(found);
    } else if (!markers || late || rail.fatal) {
      drained_ = all_stopped && !markers;
      return;
    } else if (now_us() > stop_again_at) {
      // Soft-RoCE's kernel is not told of a posted receive, and flushes only when the state is set.
      for (uint32_t i = 0; i < own.count; ++i) stop(i);
      stop_again_at = INT64_MAX;
    } else {
      std::this_thread::sleep_for(std::chrono::microseconds(20));
    }
  }
}

Path::~Path() {
  const auto destroy = [ours = queue_pairs_, cq = cq_] {
    bool gone = true;
    for (verbs::Qp* one : ours) gone &= !one || !verbs::library().destroy_qp(one);
    if (cq) verbs::library().destroy_cq(cq);
    return gone;
  };
  // Destroying may block: on soft-RoCE for 3 s, if packets wait for ARP. So it comes later where the path is drained,
  // or is still being connected and has carried nothing.
  if (connected().has_value() && !drained_.has_value()) drain([](const verbs::Completion&) {});
  if (!connecting_.valid() || !drained_.value_or(true)) {
    rail.fatal |= !destroy();  // a queue pair that is left might still write; closing its device ends that
    return;
  }
  rail.in_background([connecting = connecting_, destroy] {
    connecting.wait();
    destroy();
  });
}

}  // namespace cwsnap::rdma
