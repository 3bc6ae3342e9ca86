#include "settings.h"

#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <fstream>
#include <sstream>
#include <stdexcept>

#include "frame.h"

namespace cwsnap {
namespace {

constexpr int64_t kRdmaSuspect = 200;

// NCCL drops even warnings of the subsystem NET, unless NCCL_DEBUG_SUBSYS names it. It shows INIT by default.
constexpr unsigned long kShown = abi::kLogNet | 0x1;

std::atomic<abi::Logger> the_logger{nullptr};

std::string read_key() {
  const std::string path = text_variable("CWSNAP_NET_KEY_FILE");
  if (path.empty()) {
    const std::string key = text_variable("CWSNAP_NET_KEY");
    if (!key.empty() && key.size() < 16) throw std::runtime_error("CWSNAP_NET_KEY has less than 16 bytes");
    return key;
  }
  std::ifstream file(path, std::ios::binary);
  std::stringstream content;
  content << file.rdbuf();
  if (!file || content.str().size() < 16)
    throw std::runtime_error("CWSNAP_NET_KEY_FILE=" + path + " can't be read, or has less than 16 bytes");
  return content.str();
}

}  // namespace

std::string text_variable(const char* name) {
  const char* value = std::getenv(name);
  return value ? value : "";
}

int64_t number_variable(const char* name, int64_t usual, int64_t least, int64_t most) {
  const std::string value = text_variable(name);
  if (value.empty()) return usual;
  char* end = nullptr;
  const int64_t found = std::strtoll(value.c_str(), &end, 10);
  if (*end || found < least || found > most)
    throw std::runtime_error(std::string(name) + "=" + value + " is not a number from " +
                             std::to_string(least) + " to " + std::to_string(most));
  return found;
}

Settings Settings::read() {
  Settings s;
  const std::string transport = text_variable("CWSNAP_NET_TRANSPORT");
  if (!transport.empty() && transport != "tcp" && transport != "rdma")
    throw std::runtime_error("CWSNAP_NET_TRANSPORT='" + transport + "' is neither 'tcp' nor 'rdma'");
  s.rdma = transport.empty() ? chosen_automatically.load() : transport == "rdma";
  if (s.rdma) s.suspect_ms = kRdmaSuspect;
  s.interfaces = text_variable("CWSNAP_NET_IFNAME");
  if (s.interfaces.empty()) s.interfaces = text_variable("NCCL_SOCKET_IFNAME");
  s.family = static_cast<int>(number_variable("CWSNAP_NET_FAMILY", 0, 0, 6));
  if (s.family != 0 && s.family != 4 && s.family != 6)
    throw std::runtime_error("CWSNAP_NET_FAMILY must be 4 or 6");
  s.lanes_per_nic = static_cast<int>(number_variable("CWSNAP_NET_LANES_PER_NIC", s.lanes_per_nic, 1, 8));
  const std::string spread = text_variable("CWSNAP_NET_SPREAD");
  if (!spread.empty() && spread != "all" && spread != "primary")
    throw std::runtime_error("CWSNAP_NET_SPREAD=" + spread + " is neither all nor primary");
  s.primary_only = spread == "primary";
  s.chunk = number_variable("CWSNAP_NET_CHUNK", s.chunk, 4096, kMostChunk);
  s.window = number_variable("CWSNAP_NET_WINDOW", s.window, 4096, int64_t{1} << 30);
  s.eager = number_variable("CWSNAP_NET_EAGER", s.eager, 0, 65536);
  s.eager = s.eager < s.chunk ? s.eager : s.chunk;
  s.suspect_ms = number_variable("CWSNAP_NET_SUSPECT_MS", s.suspect_ms, 20, 60'000);
  s.gone_ms = 1000 * number_variable("CWSNAP_NET_GONE_S", s.gone_ms / 1000, 1, 86'400);
  s.give_up_ms = 1000 * number_variable("CWSNAP_NET_GIVE_UP_S", s.give_up_ms / 1000, 1, 864'000);
  s.congestion = text_variable("CWSNAP_NET_TCP_CC");
  if (s.congestion.empty()) {
    std::string system;
    std::ifstream("/proc/sys/net/ipv4/tcp_congestion_control") >> system;
    // bbr paces virtual links down to a quarter of what cubic reaches.
    if (system == "bbr") s.congestion = "cubic";
  }
  s.key = read_key();
  return s;
}

void set_logger(abi::Logger logger) {
  if (logger) the_logger = logger;
}

void warn(const std::string& message) {
  if (warnings_muted) return;
  if (abi::Logger logger = the_logger)
    logger(abi::kLogWarn, kShown, "cwsnap", 0, "NET/cwsnap: %s", message.c_str());
  else
    std::fprintf(stderr, "NET/cwsnap: %s\n", message.c_str());
}

void info(const std::string& message) {
  if (abi::Logger logger = the_logger)
    logger(abi::kLogInfo, kShown, "cwsnap", 0, "NET/cwsnap: %s", message.c_str());
}

}  // namespace cwsnap
