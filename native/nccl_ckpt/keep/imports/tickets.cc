#include "tickets.h"

#include <fcntl.h>

#include <cinttypes>
#include <cstdio>
#include <string>

namespace cwsnap::keep::tickets {
namespace {

// Far beyond any range that a program would lock for its own ends.
constexpr uint64_t kFirstByte = uint64_t{1} << 62;

}  // namespace

void attach(int fd, Ticket ticket) {
  struct flock range{};
  range.l_type = F_RDLCK;
  range.l_whence = SEEK_SET;
  range.l_start = kFirstByte + ticket.exporter;
  range.l_len = ticket.allocation;
  fcntl(fd, F_OFD_SETLK, &range);
}

// F_OFD_GETLK shows only other descriptions' locks, and all exports share the inode of /dev/nvidiactl.
std::optional<Ticket> of(int fd) {
  FILE* file = fopen(("/proc/thread-self/fdinfo/" + std::to_string(fd)).c_str(), "re");
  if (!file) return {};
  Ticket ticket{};
  int found = 0;
  for (char line[256]; fgets(line, sizeof line, file);) {
    uint64_t first = 0;
    uint64_t last = 0;
    const int fields = sscanf(line, "lock: %*s OFDLCK ADVISORY READ %*s %*s %" SCNu64 " %" SCNu64, &first, &last);
    if (fields != 2 || first - kFirstByte > kLargestNumber) continue;
    ticket = {first - kFirstByte, last - first + 1};
    ++found;
  }
  fclose(file);
  return found == 1 ? std::optional(ticket) : std::nullopt;
}

}  // namespace cwsnap::keep::tickets
