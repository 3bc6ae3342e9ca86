// How long a sender waited for one lane to deliver chunks, second by second. Only chunks that the peer has a
// buffer for count, so a peer that comes late to a collective adds nothing. Times are in microseconds.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>
#include <string>

namespace cwsnap {

class WaitStats {
 public:
  struct Sample {
    int64_t from, waited, bytes, chunks;
  };

  void add(const Sample& second) { samples_[++newest_ % samples_.size()] = second; }
  void add(int64_t sent, int64_t acknowledged, size_t bytes) {
    const int64_t from = std::max(sent, last_);  // chunks in flight together wait together
    if (acknowledged / kSecond != last_ / kSecond) samples_[++newest_ % samples_.size()] = {from, 0, 0, 0};
    Sample& sample = samples_[newest_ % samples_.size()];
    sample.waited += acknowledged - from;
    sample.bytes += static_cast<int64_t>(bytes);
    ++sample.chunks;
    last_ = acknowledged;
  }

  // Members of a JSON object. Rate and time of a chunk are medians: one stall must not make a lane look slow.
  std::string describe(int64_t since) const;

 private:
  static constexpr int64_t kSecond = 1'000'000;

  std::array<Sample, 32> samples_{};
  size_t newest_ = 0;
  int64_t last_ = 0;
};

}  // namespace cwsnap
