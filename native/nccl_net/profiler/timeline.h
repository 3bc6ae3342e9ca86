// The time that one rank has spent inside the collectives of one communicator.
//
// Ranks share no clock, but they number their collectives alike. So the running total is marked at every
// collective, every 4th, every 16th and so on: at any pace, all ranks have marks in common.
//
// NCCL stops a collective's event once it is enqueued. The duration comes from its children, the kernel channel
// events, which carry the GPU's clock. The total is the time in which any channel works on an all-reduce, all-gather
// or reduce-scatter. Each scale keeps 128 marks.
#pragma once

#include <array>
#include <cstdint>
#include <string>

namespace cwsnap {

class Timeline {
 public:
  // A channel has finished its part of a collective. `began`, `ended`: the GPU's nanoseconds. `now`: the
  // host's microseconds.
  void add(uint64_t collective, uint64_t began, uint64_t ended, int64_t now);
  // JSON: the finest marks that reach back to `since`, in the host's microseconds.
  std::string describe(int64_t since, int64_t now) const;

 private:
  static constexpr size_t kKept = 128, kLevels = 10;
  struct Mark {
    uint64_t before;  // this collective
    int64_t at;
    uint64_t inside_ns;
  };
  struct Level {
    std::array<Mark, kKept> marks;
    size_t count;
  };

  std::array<Level, kLevels> levels_{};
  uint64_t newest_ = 0, inside_ns_ = 0, counted_until_ = 0;
  int64_t ended_at_ = 0;
};

}  // namespace cwsnap
