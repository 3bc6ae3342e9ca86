// Scope guards through which every NCCL call of the job reaches the real communicator: `Call` and `LocalCall`.
// Both hold the mutex, except in `run`.
#pragma once

#include "graphs/graphs.h"
#include "process.h"

namespace cwsnap {

class Access {
 public:
  template <typename Function>
  auto run(Function function) {
    lock_.unlock();
    const auto result = function();
    lock_.lock();
    return result;
  }

  Process& self = process();
  CommRank* comm = nullptr;
  Handle real = nullptr;
  Result result = kSuccess;  // an error at first means that the call must not be made

 protected:
  void look_up(Handle ours);
  Lock lock_{self.mutex};
};

// A call that involves peers. It opens a unit, which closes with the call or with the outermost group.
// A take waits for a quiesce point, at which all ranks have made the same calls and no unit is open. No unit
// opens between that point and the end of the take.
class Call : public Access {
 public:
  enum Kind {
    counted,    // when frozen, waits unless the process is behind
    uncounted,  // passes when frozen: no count tells us that a peer waits in it
  };
  Call(Handle ours_or_null, Kind);
  ~Call();

  void count(uint64_t& counter);
  void makes(CommRank*);
  void destroys();

  // Set for a call that is captured. `count` then adds it to the graph, and each launch counts it.
  const graphs::StreamCapture* capture = nullptr;
};

// Whether this thread may make such a call now. Needs the mutex.
bool may_pass(const Process&, Call::Kind);

// A local call. It does not delay a take, and only keeps `real` from being destroyed.
class LocalCall : public Access {
 public:
  enum Kind {
    at_once,  // `real` is null while down
    when_up,
    unless_kept,  // at once, but it waits while a take has set the communicator aside to keep it
  };
  LocalCall(Handle ours, Kind);
  ~LocalCall();
};

const void* this_thread();  // as in an Effect
void forget_thread();       // in a forked child
bool in_group();            // between this thread's ncclGroupStart and ncclGroupEnd

}  // namespace cwsnap
