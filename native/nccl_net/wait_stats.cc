#include "wait_stats.h"

#include <vector>

#include "loop.h"

namespace cwsnap {
namespace {

int64_t median(std::vector<int64_t> values) {
  std::sort(values.begin(), values.end());
  return values.empty() ? 0 : values[values.size() / 2];
}

}  // namespace

std::string WaitStats::describe(int64_t since) const {
  const int64_t now = now_us();
  int64_t first = now, waited = 0;
  std::vector<int64_t> rates, times;
  for (const Sample& sample : samples_) {
    if (sample.waited <= 0 || sample.from < since || sample.from > now) continue;
    first = std::min(first, sample.from);
    waited += sample.waited;
    rates.push_back(sample.bytes * kSecond / sample.waited);
    times.push_back(sample.waited / sample.chunks);
  }
  return "\"samples\":" + std::to_string(rates.size()) + ",\"span_us\":" + std::to_string(now - first) +
         ",\"waited_us\":" + std::to_string(waited) + ",\"rate\":" + std::to_string(median(rates)) +
         ",\"chunk_us\":" + std::to_string(median(times));
}

}  // namespace cwsnap
