// Both sides must know the job's key: HMAC-SHA256 over what both have sent.
#pragma once

#include <cstdint>
#include <string>

#include "frame.h"

namespace cwsnap {

struct Introduction {
  uint64_t comm, listener, generation, lane;
};

// Proof of the key for one side's `purpose` in one handshake; all zero without a key.
void prove(const std::string& key, const std::string& purpose, const Introduction& who,
           const uint8_t* acceptor_nonce, const uint8_t* dialler_nonce, uint8_t* proof);

// Compares proofs in constant time.
bool same(const uint8_t* one, const uint8_t* other);

void fill_random(void* bytes, size_t size);

}  // namespace cwsnap
