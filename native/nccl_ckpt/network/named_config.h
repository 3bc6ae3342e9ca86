// An ncclConfig_t of the job, with the name of a network added.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <vector>

namespace cwsnap::network {

// The start of ncclConfig_t, as of NCCL 2.17.
struct ConfigStart {
  static constexpr uint32_t kMagic = 0xcafebeef;
  static constexpr uint32_t kVersion = 21700;
  static constexpr int32_t kUnset = INT32_MIN;

  size_t size = sizeof(ConfigStart);
  uint32_t magic = kMagic;
  uint32_t version = kVersion;
  int32_t blocking = kUnset;
  int32_t block_counts[3] = {kUnset, kUnset, kUnset};
  const char* net_name = nullptr;

  // With defaults for the fields that `given` is too old for, and for all if it is null.
  static ConfigStart of(const void* given) {
    ConfigStart start;
    if (!given) return start;
    const size_t size = *static_cast<const size_t*>(given);
    start.magic = 0;
    memcpy(static_cast<void*>(&start), given, std::min(size, offsetof(ConfigStart, block_counts)));
    if (start.version >= kVersion) memcpy(static_cast<void*>(&start), given, std::min(size, sizeof start));
    return start;
  }

  bool valid() const { return magic == kMagic && size <= 4096; }
};

class NamedConfig {
 public:
  // Without a `name`, or if the job has named a network, `given` stays. So does one that NCCL will refuse.
  NamedConfig(void* given, const char* name) : given_(given) {
    ConfigStart start = ConfigStart::of(given);
    if (!name || start.net_name || !start.valid()) return;
    words_.resize((start.size + sizeof start) / sizeof(uint64_t) + 1);
    if (given) memcpy(words_.data(), given, start.size);
    start.size = std::max(start.size, sizeof start);
    start.version = std::max(start.version, ConfigStart::kVersion);
    start.net_name = name;
    memcpy(words_.data(), &start, sizeof start);
  }

  void* get() { return words_.empty() ? given_ : words_.data(); }

 private:
  void* given_;
  std::vector<uint64_t> words_;
};

}  // namespace cwsnap::network
