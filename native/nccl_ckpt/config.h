// A lasting copy of an ncclConfig_t, of whichever version the job was compiled with.
#pragma once

#include <sys/mman.h>
#include <unistd.h>

#include <cstdint>
#include <cstring>
#include <list>
#include <string>
#include <vector>

namespace cwsnap {

class ConfigCopy {
 public:
  // The first field is the size. NCCL must have accepted `given`, so that we can trust it.
  explicit ConfigCopy(const void* given) {
    const size_t size = *static_cast<const size_t*>(given);
    words_.resize(size / 8 + kKnownWords);  // some versions of NCCL read all that they know
    memcpy(words_.data(), given, size);
    for (const size_t at : {kNetName, kCommName}) {
      if (!words_[at]) continue;
      strings_.emplace_back(reinterpret_cast<const char*>(words_[at]));
      words_[at] = reinterpret_cast<uintptr_t>(strings_.back().c_str());
    }
    const uintptr_t page = getpagesize();
    for (size_t at = kKnownWords; at < size / 8; ++at) {
      if (static_cast<uint32_t>(words_[at]) == kUnsetInt) continue;  // its other half may be padding
      unsigned char resident;
      if (words_[at] >> 32 && !mincore(reinterpret_cast<void*>(words_[at] / page * page), 1, &resident))
        complete_ = false;
    }
  }
  ConfigCopy(const ConfigCopy&) = delete;

  void* data() { return words_.data(); }
  bool blocking() const { return static_cast<uint32_t>(words_[kBlocking]); }  // also if unset
  // False if a field that is newer than we are points to memory: we can't know how much of that to keep.
  bool complete() const { return complete_; }

 private:
  static constexpr size_t kBlocking = 2, kNetName = 4, kCommName = 6, kKnownWords = 15;  // nccl.h of 2.32
  static constexpr uint32_t kUnsetInt = 0x80000000;  // NCCL_CONFIG_UNDEF_INT
  std::vector<uintptr_t> words_;
  std::list<std::string> strings_;
  bool complete_ = true;
};

}  // namespace cwsnap
