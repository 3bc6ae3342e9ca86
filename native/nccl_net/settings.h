// Settings from the environment. docs/reference/network.md has the table for users.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <string>

#include "abi.h"

namespace cwsnap {

struct Settings {
  bool rdma = false;       // CWSNAP_NET_TRANSPORT=rdma: the TCP lanes carry only its slow path
  std::string interfaces;  // as in NCCL_SOCKET_IFNAME
  int family = 0;          // 4, 6, or 0: IPv4 where every NIC has it
  int lanes_per_nic = 1;
  bool primary_only = false;  // CWSNAP_NET_SPREAD=primary: other NICs stand by
  size_t chunk = 512 << 10;      // most bytes that go over one lane at a time
  size_t window = 2 << 20;       // bytes in flight on one lane
  size_t eager = 16 << 10;       // messages up to this size are not offered first
  int64_t suspect_ms = 150;      // without a sign of the peer's kernel
  int64_t gone_ms = 30'000;      // the peer's host answers, its process does not
  int64_t give_up_ms = 600'000;  // nothing answers
  std::string congestion;        // TCP algorithm; empty: the system's, but cubic instead of bbr
  std::string key;               // the job's key; empty: connections are not authenticated

  // Throws std::runtime_error with a message for the user.
  static Settings read();
};

// Set once `--gpu` has chosen this plugin. RDMA is then the transport, unless CWSNAP_NET_TRANSPORT names one.
inline std::atomic<bool> chosen_automatically{false};

// Environment variables; empty or `usual` if unset. A number that is none, or out of range, throws std::runtime_error.
std::string text_variable(const char* name);
int64_t number_variable(const char* name, int64_t usual, int64_t least, int64_t most);

// Messages go through NCCL's logger; until it is known, warnings go to stderr.
inline thread_local bool warnings_muted = false;
void set_logger(abi::Logger logger);
void warn(const std::string& text);
void info(const std::string& text);

}  // namespace cwsnap
