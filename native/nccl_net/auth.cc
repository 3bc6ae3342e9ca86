#include "auth.h"

#include <sys/random.h>

#include <algorithm>
#include <array>
#include <stdexcept>

namespace cwsnap {
namespace {

// FIPS 180-4, 4.2.2 and 5.3.3.
constexpr std::array<uint32_t, 64> kRounds{
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4, 0xab1c5ed5,
    0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174,
    0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967,
    0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85,
    0xa2bfe8a1, 0xa81a664b, 0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
    0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2};
constexpr std::array<uint32_t, 8> kBegin{0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a,
                                         0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19};

uint32_t rotated(uint32_t value, int by) { return value >> by | value << (32 - by); }

void add_block(std::array<uint32_t, 8>& state, const uint8_t* block) {
  std::array<uint32_t, 64> w;
  for (int i = 0; i < 16; ++i)
    w[i] = uint32_t{block[4 * i]} << 24 | uint32_t{block[4 * i + 1]} << 16 | uint32_t{block[4 * i + 2]} << 8 |
           block[4 * i + 3];
  for (int i = 16; i < 64; ++i)
    w[i] = w[i - 16] + w[i - 7] + (rotated(w[i - 15], 7) ^ rotated(w[i - 15], 18) ^ w[i - 15] >> 3) +
           (rotated(w[i - 2], 17) ^ rotated(w[i - 2], 19) ^ w[i - 2] >> 10);
  auto [a, b, c, d, e, f, g, h] = state;
  for (int i = 0; i < 64; ++i) {
    const uint32_t one =
        h + (rotated(e, 6) ^ rotated(e, 11) ^ rotated(e, 25)) + ((e & f) ^ (~e & g)) + kRounds[i] + w[i];
    const uint32_t two = (rotated(a, 2) ^ rotated(a, 13) ^ rotated(a, 22)) + ((a & b) ^ (a & c) ^ (b & c));
    h = g, g = f, f = e, e = d + one, d = c, c = b, b = a, a = one + two;
  }
  const std::array<uint32_t, 8> added{a, b, c, d, e, f, g, h};
  for (int i = 0; i < 8; ++i) state[i] += added[i];
}

std::array<uint8_t, 32> sha256(const std::string& data) {
  std::string padded = data + '\x80';
  padded.resize((padded.size() + 8 + 63) / 64 * 64);
  for (int i = 0; i < 8; ++i)
    padded[padded.size() - 1 - i] = static_cast<char>(uint64_t{data.size()} * 8 >> 8 * i);
  std::array<uint32_t, 8> state = kBegin;
  for (size_t at = 0; at < padded.size(); at += 64)
    add_block(state, reinterpret_cast<const uint8_t*>(padded.data()) + at);
  std::array<uint8_t, 32> digest;
  for (int i = 0; i < 32; ++i) digest[i] = static_cast<uint8_t>(state[i / 4] >> (24 - 8 * (i % 4)));
  return digest;
}

// RFC 2104.
std::array<uint8_t, 32> hmac(const std::string& key, const std::string& data) {
  std::string inner = key;
  if (key.size() > 64) {
    const auto digest = sha256(key);
    inner.assign(digest.begin(), digest.end());
  }
  inner.resize(64);
  std::string outer = inner;
  for (char& c : inner) c = static_cast<char>(c ^ 0x36);
  for (char& c : outer) c = static_cast<char>(c ^ 0x5c);
  const auto digest = sha256(inner + data);
  return sha256(outer + std::string(digest.begin(), digest.end()));
}

}  // namespace

void prove(const std::string& key, const std::string& purpose, const HandshakeIdentity& who,
           const uint8_t* acceptor_nonce, const uint8_t* dialler_nonce, uint8_t* proof) {
  if (key.empty()) {
    std::fill_n(proof, kProofBytes, 0);
    return;
  }
  std::string said = "cwsnap " + purpose + '\0';
  said.append(reinterpret_cast<const char*>(&who), sizeof who);
  said.append(reinterpret_cast<const char*>(acceptor_nonce), kNonceBytes);
  said.append(reinterpret_cast<const char*>(dialler_nonce), kNonceBytes);
  const auto found = hmac(key, said);
  std::copy(found.begin(), found.end(), proof);
}

bool same(const uint8_t* one, const uint8_t* other) {
  uint8_t differences = 0;
  for (size_t i = 0; i < kProofBytes; ++i) differences |= one[i] ^ other[i];
  return !differences;
}

void fill_random(void* bytes, size_t size) {
  if (getrandom(bytes, size, 0) != static_cast<ssize_t>(size)) throw std::runtime_error("getrandom failed");
}

}  // namespace cwsnap
