// One end of a path: reliable queue pairs between one of our rails and one of the peer's, with their completions.
#pragma once

#include "protocol.h"
#include "registry.h"

namespace cwsnap::rdma {

// Work requests other than messages, whose id is their slot.
enum WorkId : uint64_t { kWorkGrant = kSlots, kWorkReceive, kWorkProbe, kWorkMarker, kWorkPart };

// Once a Path is destroyed, the NIC neither reads nor writes on its behalf. That is the fence.
class Path {
 public:
  struct Shape {
    uint32_t queue_pairs, sends, receives;  // the latter two for each queue pair
  };

  // Null if the rail is down or has no resources. `mailbox` must be registered on it.
  static std::unique_ptr<Path> make(Rail& rail, const Options& options, Shape shape, uint64_t id,
                                    const Memory& mailbox, int traffic_class);
  ~Path();

  // On RoCE the kernel looks up the next hop meanwhile, which blocks for a second if the rail is dead. So it is done
  // in a thread of its own, which then calls `done`.
  void begin_connect(const Endpoint& peer, std::function<void()> done);
  // Whether that has succeeded; nothing while it is under way.
  std::optional<bool> connected() const;
  // The same in this thread, for a path that connects to itself.
  bool connect(const Endpoint& peer) { return connector(peer)(); }
  // Stop receiving, and pass `take` the completions up to the last message that the NIC has acknowledged.
  void drain(const std::function<void(const verbs::Completion&)>& take);

  // False if the NIC has refused. Message n uses queue pair n % count.
  bool send(uint64_t message, verbs::SendRequest& first) const {
    verbs::SendRequest* bad;
    return !post_send_(queue_pair(message), &first, &bad);
  }
  // A receive has no buffer, and belongs to no message.
  bool expect(uint64_t message, WorkId id = kWorkReceive) const {
    verbs::ReceiveRequest request{id, nullptr, nullptr, 0}, *bad;
    return !post_receive_(queue_pair(message), &request, &bad);
  }
  int poll(verbs::Completion* found, int most) const { return poll_(cq_, most, found); }

  // A place in our mailbox, and the same one in the peer's.
  verbs::Segment here(const void* place, size_t size) const {
    return {reinterpret_cast<uintptr_t>(place), static_cast<uint32_t>(size), mailbox_key_};
  }
  uint64_t there(const void* place) const { return reinterpret_cast<uintptr_t>(place) - own.mailbox + peer.mailbox; }

  Rail& rail;
  const uint64_t id;
  Endpoint own{}, peer{};

 private:
  Path(Rail& rail, const Options& options, uint64_t id) : rail(rail), id(id), options_(options) {}
  std::function<bool()> connector(const Endpoint& peer);
  verbs::Qp* queue_pair(uint64_t message) const { return queue_pairs_[own.count == 1 ? 0 : message % own.count]; }

  const Options& options_;
  decltype(verbs::Context::post_send) post_send_ = rail.context->post_send;
  decltype(verbs::Context::post_recv) post_receive_ = rail.context->post_recv;
  decltype(verbs::Context::poll_cq) poll_ = rail.context->poll_cq;
  verbs::Cq* cq_ = nullptr;
  uint32_t mailbox_key_ = 0;
  std::array<verbs::Qp*, kMostQueuePairs> queue_pairs_{};
  std::shared_future<bool> connecting_;
  std::optional<bool> drained_;  // whether `drain` has seen all queue pairs stop
};

// Fill in a request that transfers `segment`. It is the last of its list, and not signaled.
inline void prepare(verbs::SendRequest& request, uint64_t id, verbs::Opcode opcode, verbs::Segment& segment,
                    uint64_t address, uint32_t key) {
  request.wr_id = id;
  request.next = nullptr;
  request.sg_list = &segment;
  request.num_sge = segment.length != 0;
  request.opcode = opcode;
  request.send_flags = request.imm_data = 0;
  request.remote_addr = address;
  request.rkey = key;
}

}  // namespace cwsnap::rdma
