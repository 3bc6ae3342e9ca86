// A hash that ranks compare. It is FNV-1a, because std::hash may differ between releases of the C++ library.
#pragma once

#include <cstddef>
#include <cstdint>

namespace cwsnap {

inline uint64_t hash(const void* data, size_t size) {
  uint64_t value = 0xcbf29ce484222325;
  for (size_t i = 0; i < size; ++i) value = (value ^ static_cast<const uint8_t*>(data)[i]) * 0x100000001b3;
  return value;
}

}  // namespace cwsnap
