// The receiver's fast path.
#include "receive_end.h"

#include <algorithm>

namespace cwsnap::rdma {

// NCCL may offer to do without a request, by what it leaves in `*request`. We always make one: a replay writes to the
// buffer again, so it must stay ours until `test` has said so.
template <typename Size>
int ReceiveEnd::receive(int count, void** data, const Size* sizes, const int* tags, void** memories, void** request) {
  *request = nullptr;
  if (count < 1 || count > abi::kMostReceives) return abi::kInvalidArgument;
  if (const int result = error()) return result;
  const Gate::Entry inside(gate_);
  if (!inside) return abi::kSuccess;
  if (outstanding_ >= kSlots) poll();
  Receive& receive = receives_[granted_ % kSlots];
  if (receive.state != Receive::kFree || outstanding_ >= kSlots) return abi::kSuccess;
  for (int i = 0; i < count; ++i) {
    const auto size = static_cast<uint32_t>(std::min(static_cast<size_t>(sizes[i]), abi::kMostBytes));
    const auto* memory = memories ? static_cast<const Memory*>(memories[i]) : nullptr;
    if (size && !memory) return abi::kInvalidArgument;
    receive.buffers[i] = {data[i], memory, size, tags[i]};
  }
  receive.count = count;
  receive.number = granted_++;
  receive.state = Receive::kOpen;
  if (path_) grant(receive);
  *request = static_cast<Pending*>(&receive);
  return abi::kSuccess;
}

template int ReceiveEnd::receive(int, void**, const int*, const int*, void**, void**);
template int ReceiveEnd::receive(int, void**, const size_t*, const int*, void**, void**);

// The receive that the message's immediate will consume is posted first. Grants are signaled, because nothing else
// shows that they are being lost.
void ReceiveEnd::grant(const Receive& receive) {
  Grant* grants = mailbox_->grants[receive.number % kSlots];
  outstanding_ += 1;
  for (uint32_t i = 0; i < receive.count; ++i) {
    const Buffer& buffer = receive.buffers[i];
    const verbs::Region* region = buffer.size ? buffer.memory->on[path_->rail.number] : nullptr;
    if (buffer.size && !region) return note_broken();
    Grant& one = grants[i];
    one.address = reinterpret_cast<uintptr_t>(buffer.data);
    one.size_and_key = buffer.size | uint64_t{region ? region->rkey : 0} << 32;
    one.tag_and_count = static_cast<uint32_t>(buffer.tag) | uint64_t{receive.count} << 32;
    one.stamp = one.stamp_for(receive.number, path_->id);
  }
  verbs::Segment segment = path_->here(grants, receive.count * sizeof *grants);
  verbs::SendRequest write;
  prepare(write, kWorkGrant, verbs::kWrite, segment, path_->there(grants), path_->peer.key);
  write.send_flags = verbs::kSignaled;
  if (!path_->expect(receive.number) || !path_->send(receive.number, write)) note_broken();
}

void ReceiveEnd::take(const verbs::Completion& completion) {
  completions_ += 1;
  if (completion.wr_id == kWorkGrant) return outstanding_ -= 1;
  const uint32_t slot = completion.imm_data >> kSizeBits, size = completion.imm_data & kSizeInTable;
  Receive& receive = receives_[slot];
  if (completion.wr_id != kWorkReceive || receive.state != Receive::kOpen) return;
  for (uint32_t i = 0; i < receive.count; ++i) {
    receive.sizes[i] = size == kSizeInTable ? mailbox_->sizes[slot][i] : static_cast<int>(size);
    bytes_ += receive.sizes[i];
  }
  receive.state = Receive::kArrived;
}

void ReceiveEnd::poll() {
  verbs::Completion found[8];
  for (int count = 8; count == 8;) {
    count = path_->poll(found, 8);
    if (count < 0) note_broken();
    for (int i = 0; i < count; ++i) found[i].status ? note_broken() : take(found[i]);
  }
}

int ReceiveEnd::test(Pending& request, int* done, int* sizes) {
  Receive& receive = static_cast<Receive&>(request);
  *done = 0;
  const Gate::Entry inside(gate_);
  if (!inside) return abi::kSuccess;
  if (receive.state == Receive::kOpen && path_) poll();
  if (receive.state == Receive::kOpen) return error();
  *done = 1;
  for (uint32_t i = 0; sizes && i < receive.count; ++i) sizes[i] = receive.sizes[i];
  receive.state = Receive::kFree;
  return abi::kSuccess;
}

// No request would mean that no flush is needed. So if the loop has the connection, `test` begins the reads.
int ReceiveEnd::flush(int count, void** data, const int* sizes, void** memories, void** request) {
  *request = nullptr;
  while (count && !sizes[count - 1]) --count;
  if (!count || !transport.options.flush) return abi::kSuccess;
  for (size_t tried = 0; flushes_[next_flush_ % kSlots].busy; ++next_flush_)
    if (++tried == kSlots) return abi::kInvalidUsage;
  Flush& flush = flushes_[next_flush_++ % kSlots];
  flush = {{this, Pending::kFlush}, true, data[count - 1], static_cast<const Memory*>(memories[count - 1])};
  *request = static_cast<Pending*>(&flush);
  if (const Gate::Entry inside(gate_); inside) begin(flush);
  return abi::kSuccess;
}

void ReceiveEnd::begin(Flush& flush) {
  const RailSet rails = unflushed_ | (path_ ? only(path_->rail.number) : 0);
  flush.ticket = flusher_.begin(rails, flush.data, *flush.memory);
  flushes_begun_ += 1;
}

int ReceiveEnd::test_flush(Pending& request, int* done) {
  Flush& flush = static_cast<Flush&>(request);
  *done = 0;
  const Gate::Entry inside(gate_);
  if (!inside) return abi::kSuccess;
  if (!flush.ticket.number) begin(flush);
  // A sender may close as soon as its last message has arrived. Our queue pairs are long gone once that is an error.
  if (!flusher_.is_done(flush.ticket) && !error()) return abi::kSuccess;
  // Only now, or a later flush could overtake this one. A rail that was left after this one began stays.
  if (flush.ticket.number > left_at_ticket_) unflushed_ = 0;
  *done = 1;
  flush.busy = false;
  flushes_ended_ += 1;
  return abi::kSuccess;
}

}  // namespace cwsnap::rdma
