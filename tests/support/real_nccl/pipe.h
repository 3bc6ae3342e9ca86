// Moves one work's data over NCCL's connections, in the protocols Simple and LL.
//
// Simple: a sender fills a slot and raises `written`. LL: each 8 bytes are 4 of data and the number of the
// step, which the receiver polls. In both, the receiver then raises `consumed`.
#pragma once

#include <algorithm>
#include <cstring>
#include <deque>
#include <vector>

#include "gpu.h"
#include "layout.h"

template <typename T>
T acquire(const T& shared) {
  return __atomic_load_n(&shared, __ATOMIC_ACQUIRE);
}

template <typename T>
void publish(T& shared, std::common_type_t<T> value) {
  __atomic_store_n(&shared, value, __ATOMIC_RELEASE);
}

inline ptrdiff_t divide_up(ptrdiff_t all, ptrdiff_t each) { return (all + each - 1) / each; }
inline ptrdiff_t round_up(ptrdiff_t all, ptrdiff_t each) { return divide_up(all, each) * each; }

class Pipe {
 public:
  // What to do with some bytes, in this order.
  struct Move {
    bool receive;
    const char* input;  // reduced with what was received
    char* output;
    bool send;
    ptrdiff_t bytes;
  };
  using Reduction = std::function<void(char* into, const char* other, ptrdiff_t bytes)>;

  // `width`: the slices of a chunk, and the steps of a slice. The proxy threads count on both.
  Pipe(layout::Connection* from, layout::Connection* to, bool ll, ptrdiff_t step_bytes, int width = 1,
       ptrdiff_t element_bytes = 1, Reduction reduction = {})
      : from_(from), to_(to), ll_(ll), step_bytes_(step_bytes), width_(width), element_bytes_(element_bytes),
        reduction_(std::move(reduction)) {}

  // Empty slices count too.
  void add_chunk(Move chunk) {
    const ptrdiff_t elements = std::max<ptrdiff_t>(chunk.bytes, 0) / element_bytes_;
    const ptrdiff_t least = step_bytes_ / element_bytes_ * width_ / 32;
    const ptrdiff_t each = ll_ ? elements : std::max(round_up(divide_up(elements, width_), 16), least);
    for (ptrdiff_t slice = 0; slice < width_; ++slice) {
      const ptrdiff_t offset = std::min(slice * each, elements) * element_bytes_;
      const ptrdiff_t end = std::min((slice + 1) * each, elements) * element_bytes_;
      slices_.push_back({chunk.receive, chunk.input ? chunk.input + offset : nullptr,
                         chunk.output ? chunk.output + offset : nullptr, chunk.send, end - offset});
    }
  }

  gpu::Progress advance() {
    if (!begun_ && !ll_) {
      if (from_) publish(*from_->consumed, from_->step = round_up(from_->step, width_ * width_));
      if (to_) to_->step = round_up(to_->step, width_ * width_);
    }
    begun_ = true;
    const size_t before = slices_.size();
    while (!slices_.empty() && move(slices_.front())) slices_.pop_front();
    if (slices_.empty()) return gpu::Progress::kDone;
    return slices_.size() < before ? gpu::Progress::kSome : gpu::Progress::kNone;
  }

 private:
  // False if the peer is not ready; nothing has changed then.
  bool move(const Move& slice) {
    if (slice.send && acquire(*to_->consumed) + layout::kSlots < to_->step + width_) return false;
    words_.resize(2 * divide_up(slice.bytes, 8));
    char* const data = reinterpret_cast<char*>(words_.data());
    if (slice.receive && !receive(slice.bytes)) return false;
    if (slice.input && slice.receive) reduction_(data, slice.input, slice.bytes);
    if (slice.input && !slice.receive) std::copy_n(slice.input, slice.bytes, data);
    if (slice.output) std::copy_n(data, slice.bytes, slice.output);
    if (slice.send) send(slice.bytes);
    if (slice.receive) publish(*from_->consumed, from_->step += width_);
    return true;
  }

  bool receive(ptrdiff_t bytes) {
    if (!ll_) {
      if (acquire(*from_->written) < from_->step + width_) return false;
      std::copy_n(slot(*from_), bytes, reinterpret_cast<char*>(words_.data()));
      return true;
    }
    // As a GPU does, this reads a net plugin's buffer before the plugin has reported it.
    const auto* lines = reinterpret_cast<const uint64_t*>(slot(*from_));
    for (size_t i = words_.size(); i--;) {
      const uint64_t line = acquire(lines[i]);
      if (line >> 32 != static_cast<uint32_t>(from_->step + 1)) return false;
      words_[i] = static_cast<uint32_t>(line);
    }
    return true;
  }

  void send(ptrdiff_t bytes) {
    char* const target = slot(*to_);
    if (to_->proxy) publish(to_->proxy[to_->step % layout::kSlots].bytes, ll_ ? 8 * words_.size() : bytes);
    to_->step += width_;
    if (ll_) {
      auto* line = reinterpret_cast<uint64_t*>(target);
      for (const uint32_t word : words_) publish(*line++, to_->step << 32 | word);
    } else {
      std::copy_n(reinterpret_cast<char*>(words_.data()), bytes, target);
      publish(*to_->written, to_->step);
    }
  }

  char* slot(const layout::Connection& connection) const {
    const ptrdiff_t number = connection.step % layout::kSlots;
    if (ll_) return connection.buffer[layout::kLL] + number * step_bytes_;
    const layout::ProxySlot* proxy = connection.proxy ? &connection.proxy[number] : nullptr;
    const bool chosen = proxy && acquire(proxy->mode) == layout::ProxySlot::kHasOffset;
    return connection.buffer[layout::kSimple] + (chosen ? acquire(proxy->offset) : number * connection.step_bytes);
  }

  layout::Connection *from_, *to_;
  bool ll_, begun_ = false;
  ptrdiff_t step_bytes_, width_, element_bytes_;
  Reduction reduction_;
  std::deque<Move> slices_;
  std::vector<uint32_t> words_;
};
