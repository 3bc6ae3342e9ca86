// The sender's fast path.
#include "send_end.h"

namespace cwsnap::rdma {
namespace {

[[gnu::cold]] int too_large(size_t size, size_t room) {
  warn("a message of " + std::to_string(size) + " bytes was sent to a buffer of " + std::to_string(room));
  return abi::kInvalidUsage;
}

}  // namespace

SendEnd::SendEnd(Transport& transport, Comm& control, int traffic_class)
    : Connection(transport, control), traffic_class_(traffic_class) {
  for (Message& message : messages_)
    for (Part& part : message.parts) part = {{this, Pending::kSend}, &message, nullptr, nullptr, 0, {}};
}

// False until all grants of a message have come over the present path.
bool SendEnd::read_grants(Message& message, uint64_t number) {
  if (message.number == number && message.path == path_->id) return true;
  const Grant* written = mailbox_->grants[number % kSlots];
  const auto load = [](const uint64_t& word) { return __atomic_load_n(&word, __ATOMIC_ACQUIRE); };
  uint32_t count = 1;
  for (uint32_t i = 0; i < count; ++i) {
    const Grant& from = written[i];
    const Grant grant{load(from.address), load(from.size_and_key), load(from.tag_and_count), load(from.stamp)};
    count = static_cast<uint32_t>(grant.tag_and_count >> 32);
    if (grant.stamp != grant.stamp_for(number, path_->id) || count - 1 >= abi::kMostReceives) return false;
    message.parts[i].grant = grant;
  }
  if (message.number != number) message.bytes = 0;
  message.number = number;
  message.path = path_->id;
  message.count = count;
  message.done = false;
  return true;
}

int SendEnd::send(void* data, size_t size, int tag, const Memory* memory, void** request) {
  *request = nullptr;
  const Gate::Entry inside(gate_);
  if (!inside || !open_) return error();
  if (posted_ != filled_) replay();
  Message& message = messages_[filled_ % kSlots];
  if (posted_ != filled_ || draining_ || (!matched_ && message.untested) || !read_grants(message, filled_))
    return abi::kSuccess;
  for (uint32_t i = 0; i < message.count; ++i) {
    Part& part = message.parts[i];
    if (matched_ >> i & 1 || static_cast<int>(part.grant.tag_and_count) != tag) continue;
    if (const auto room = static_cast<uint32_t>(part.grant.size_and_key); size > room) return too_large(size, room);
    if (size && !memory) return abi::kInvalidArgument;
    part.data = data;
    part.memory = memory;
    part.size = static_cast<uint32_t>(size);
    message.bytes += size;
    ++message.untested;
    *request = static_cast<Pending*>(&part);
    if ((matched_ |= 1u << i) == (1u << message.count) - 1) {
      matched_ = 0;
      posted_ = ++filled_;
      post(message);
    }
    break;
  }
  return abi::kSuccess;
}

// A message is never cut, and goes over one queue pair. Its last request has the immediate. With adaptive routing only
// plain writes may take different routes, so the immediate follows in a request of its own.
void SendEnd::post(Message& message) {
  verbs::SendRequest requests[abi::kMostReceives + 1];
  verbs::Segment segments[abi::kMostReceives + 1];
  const uint32_t slot = message.number % kSlots, count = message.count;
  outstanding_ += 1;
  for (uint32_t i = 0; i < count; ++i) {
    const Part& part = message.parts[i];
    const verbs::Region* region = part.size ? part.memory->on[path_->rail.number] : nullptr;
    if (part.size && !region) return note_broken();
    segments[i] = {reinterpret_cast<uintptr_t>(part.data), part.size, region ? region->lkey : 0};
    prepare(requests[i], kWorkPart, verbs::kWrite, segments[i], part.grant.address, part.grant.size_and_key >> 32);
    requests[i].next = &requests[i + 1];
  }
  const uint32_t size = count == 1 ? std::min(message.parts[0].size, kSizeInTable) : kSizeInTable;
  verbs::SendRequest* last = requests;
  if (size == kSizeInTable || size > split_above_) {
    int32_t* sizes = mailbox_->sizes[slot];
    for (uint32_t i = 0; i < count; ++i) sizes[i] = static_cast<int32_t>(message.parts[i].size);
    segments[count] = path_->here(sizes, size == kSizeInTable ? count * sizeof *sizes : 0);
    prepare(*(last += count), slot, verbs::kWrite, segments[count], path_->there(sizes), path_->peer.key);
  }
  last->wr_id = slot;
  last->next = nullptr;
  last->opcode = verbs::kWriteWithImmediate;
  last->send_flags = verbs::kSignaled;
  last->imm_data = slot << kSizeBits | size;
  if (!path_->send(message.number, requests[0])) note_broken();
}

// Send again, whole, what had not arrived when the last path ended, as its grants come anew.
void SendEnd::replay() {
  for (; open_ && posted_ != filled_; ++posted_) {
    Message& message = messages_[posted_ % kSlots];
    if (message.done) continue;
    if (!read_grants(message, posted_)) return;
    post(message);
  }
}

void SendEnd::finish(Message& message) {
  if (!message.done) bytes_ += message.bytes;
  message.done = true;
}

void SendEnd::poll() {
  verbs::Completion found[8];
  for (int count = 8; count == 8;) {
    count = path_->poll(found, 8);
    if (count < 0) note_broken();
    for (int i = 0; i < count; ++i) {
      if (found[i].status) {
        note_broken();
      } else if (found[i].wr_id < kSlots) {
        finish(messages_[found[i].wr_id]);
        outstanding_ -= 1;
        completions_ += 1;
      }
    }
  }
}

int SendEnd::test(Pending& request, int* done, int* size) {
  const Part& part = static_cast<Part&>(request);
  Message& message = *part.message;
  *done = 0;
  const Gate::Entry inside(gate_);
  if (!inside) return abi::kSuccess;
  if (!message.done && open_) {
    if (posted_ != filled_) replay();
    poll();
  }
  if (!message.done) return error();
  *done = 1;
  if (size) *size = static_cast<int>(part.size);
  --message.untested;
  return abi::kSuccess;
}

}  // namespace cwsnap::rdma
