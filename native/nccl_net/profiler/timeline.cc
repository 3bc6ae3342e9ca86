#include "timeline.h"

#include <algorithm>

namespace cwsnap {
namespace {

constexpr uint64_t kClockJump = 1'000'000'000;  // ns backwards: the rank was restored on another GPU

}  // namespace

void Timeline::add(uint64_t collective, uint64_t began, uint64_t ended, int64_t now) {
  if (collective > newest_) {
    for (size_t i = 0; i < kLevels && ended_at_; ++i) {
      const uint64_t before = collective >> 2 * i << 2 * i;
      if (before <= newest_) break;
      levels_[i].marks[levels_[i].count++ % kKept] = {before, ended_at_, inside_ns_};
    }
    newest_ = collective;
    if (ended + kClockJump < counted_until_) counted_until_ = 0;
  }
  // Channels run side by side, and so do the collectives of a group: count each instant once.
  if (const uint64_t from = std::max(began, counted_until_); ended > from) {
    inside_ns_ += ended - from;
    counted_until_ = ended;
  }
  ended_at_ = now;
}

std::string Timeline::describe(int64_t since, int64_t now) const {
  const Level& level = *std::find_if(levels_.begin(), levels_.end() - 1, [&](const Level& one) {
    return one.count <= kKept || one.marks[one.count % kKept].at <= since;
  });
  std::string text;
  for (size_t i = level.count - std::min(level.count, kKept); i < level.count; ++i) {
    const Mark& mark = level.marks[i % kKept];
    if (mark.at < since || mark.at > now) continue;
    text += std::string(text.empty() ? "" : ",") + "{\"before\":" + std::to_string(mark.before) +
            ",\"at_us\":" + std::to_string(mark.at) + ",\"inside_us\":" + std::to_string(mark.inside_ns / 1000) +
            "}";
  }
  return "[" + text + "]";
}

}  // namespace cwsnap
