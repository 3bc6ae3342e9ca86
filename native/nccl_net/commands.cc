// Handles the commands that the net plugin receives on its control socket.
#include <arpa/inet.h>

#include <sstream>
#include <stdexcept>

#include "host.h"

namespace cwsnap {
namespace {

constexpr int64_t kUsualDrain = 1000;

Address parse_address(const std::string& text) {
  // Room for either family, since the compiler can't always see which one `address_of` will read.
  union {
    sockaddr_in6 v6;
    sockaddr_in v4;
    sockaddr any;
  } parsed{};
  if (inet_pton(AF_INET, text.c_str(), &parsed.v4.sin_addr) == 1) {
    parsed.v4.sin_family = AF_INET;
    return address_of(&parsed.any);
  }
  if (inet_pton(AF_INET6, text.c_str(), &parsed.v6.sin6_addr) == 1) {
    parsed.v6.sin6_family = AF_INET6;
    return address_of(&parsed.any);
  }
  throw std::runtime_error(text + " is no address");
}

// Removes and returns the port of ADDRESS/PORT; 0 if there is none.
uint16_t cut_port(std::string& word) {
  const size_t at = word.find('/');
  if (at == std::string::npos) return 0;
  const auto port = static_cast<uint16_t>(std::stoul(word.substr(at + 1)));
  word.resize(at);
  return port;
}

}  // namespace

std::string Host::answer(const std::string& line) {
  std::istringstream words(line);
  std::string command;
  words >> command;
  try {
    // The NICs, and each communicator's lanes or rails.
    if (command == "stats") return describe();
    // `waits MS`: how long each lane kept its sender waiting in the last MS.
    if (uint32_t ms = 0; command == "waits" && words >> ms) {
      const int64_t since = now_us() - int64_t{ms} * 1000;
      std::string lanes;
      for (const Comm* comm : comms_) comm->describe_waits(since, lanes);
      return "{\"lanes\":[" + lanes + "]}";
    }
    // `quiesce [MS]` replies when all connections are closed. Listeners stay open but silent, or the kernel would
    // make peers think that the process had exited.
    if (command == "quiesce") {
      int64_t patience = kUsualDrain;
      if (!(words >> patience)) patience = kUsualDrain;
      quiesce(patience);
      return "";
    }
    // `resume [NICS]`: rediscover NICs, listen and dial. An added NIC is ignored. NICS is as in CWSNAP_NET_IFNAME.
    if (command == "resume") {
      std::string interfaces;
      words >> interfaces;
      resume(interfaces);
      return describe();
    }
    // `disable RAIL` moves this process's connections off a rail. `finalize` forgets that, unlike a mark.
    if (std::string name; rdma && (command == "disable" || command == "enable") && words >> name) {
      rdma->set_disabled(name, command == "disable");
      disabled_here_.erase(name);
      if (command == "disable") disabled_here_.insert(name);
      read_marks();
      return describe();
    }
    // `remap OLD[/PORT] NEW[/PORT] ...`: the peers' new addresses, in one table for all ranks. The first pair that
    // fits applies.
    if (command == "remap") {
      std::vector<AddressChange> moves;
      for (std::string from, to; words >> from >> to;) {
        const uint16_t from_port = cut_port(from);
        const uint16_t port = cut_port(to);
        moves.push_back({parse_address(from), parse_address(to), port, from_port});
      }
      remap(moves);
      return describe();
    }
    return "{\"error\":\"unknown command\"}";
  } catch (const std::exception& error) {
    return "{\"error\":\"" + std::string(error.what()) + "\"}";
  }
}

}  // namespace cwsnap
