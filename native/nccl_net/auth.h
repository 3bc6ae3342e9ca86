// Authenticates a connection: each side proves that it knows the job's key, by an HMAC-SHA256 of the handshake.
#pragma once

#include <cstdint>
#include <string>

#include "frame.h"

namespace cwsnap {

struct HandshakeIdentity {
  uint64_t comm, listener, generation, lane;
};

// Proof of the key for one side's `purpose` in one handshake; all zero without a key.
void prove(const std::string& key, const std::string& purpose, const HandshakeIdentity& who,
           const uint8_t* acceptor_nonce, const uint8_t* dialler_nonce, uint8_t* proof);

// Compares proofs in constant time.
bool same(const uint8_t* one, const uint8_t* other);

void fill_random(void* bytes, size_t size);

}  // namespace cwsnap
