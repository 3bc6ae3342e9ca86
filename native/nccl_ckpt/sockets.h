// Tracks which sockets belong to NCCL. /proc does not show that, so we record them when they are created.
#pragma once

#include <cstdint>

namespace cwsnap::sockets {

// Async-signal-safe.
bool made_by_nccl(int fd, uint32_t inode);

// One attempt to make a communicator anew. It owns the sockets that NCCL makes while the object lives.
// There is at most one attempt at a time.
class InitAttempt {
 public:
  InitAttempt();
  ~InitAttempt();
  InitAttempt(const InitAttempt&) = delete;
  InitAttempt& operator=(const InitAttempt&) = delete;

  const uint32_t number;
};

// Closes the listeners that an aborted attempt has left. NCCL frees nothing of an unfinished communicator, and
// a peer's connection that is never accepted would make every later take fail.
void close_listeners(uint32_t attempt);

// Set while this thread makes a unique id for the job. That listener belongs to no attempt.
inline thread_local bool making_jobs_id;

}  // namespace cwsnap::sockets
