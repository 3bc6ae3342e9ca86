#include "session.h"

#include <pthread.h>
#include <sys/stat.h>

#include <atomic>
#include <cerrno>
#include <condition_variable>
#include <cstring>

#include "../loaded_code.h"
#include "../real.h"
#include "../threads.h"
#include "control.h"
#include "entry_points.h"
#include "handles.h"

namespace cwsnap::nvml {
namespace {

using Clock = std::chrono::steady_clock;
using StateLock = std::unique_lock<std::mutex>;

// If another thread hangs in nvmlInit or nvmlShutdown for longer, calls fail instead of hanging too.
constexpr int64_t kChangeMs = 60'000;
// How long a fork waits for other threads' calls. After that the child inherits the device files.
constexpr int64_t kForkMs = 2'000;
// A wait for an event is made of waits of this length, between which NVML can be shut down.
constexpr unsigned kEventSliceMs = 100;
// nvidia-smi may run this long before we shut NVML down under it. Most runs end sooner, and their caller may
// be the training, which fails if they do.
constexpr std::chrono::seconds kShortRun{3};
constexpr char kInherited[] = "it was forked while NVML could not be shut down in its parent";

struct Session {
  std::mutex mutex;
  std::condition_variable changed;
  Library library{};
  Handles handles{mutex, library};
  void* first_init = nullptr;
  Word first_flags = 0;
  Clock::time_point begun;
  int users = 0;       // the program's nvmlInit calls, less its nvmlShutdown calls
  std::atomic<int> references{0};  // how many of them NVML itself still counts
  int calls = 0;       // under way
  bool changing = false;  // a thread initializes or shuts down NVML, or forks
  bool has_private_table = false;
  bool inherited = false;
  std::optional<RunningTimeout> lease;  // calls wait while it runs

  bool blocked() {
    if (lease && lease->over()) lease.reset();
    return lease.has_value();
  }

  bool in_short_run() const {
    return has_private_table && references && std::chrono::abs(Clock::now() - begun) < kShortRun;
  }
};

std::atomic<bool> session_exists;
// NVML calls its own exported functions, and forks helpers. Those calls pass unchanged.
thread_local bool inside;

void lock_for_fork();
void unlock_in_parent();
void reset_in_child();

// Never destroyed: threads poll while the process exits.
Session& session() {
  static Session* const made = [] {
    auto* one = new Session;
    pthread_atfork(lock_for_fork, unlock_in_parent, reset_in_child);
    return one;
  }();
  session_exists = true;
  return *made;
}

// A cancelled thread would leave its call counted for ever, so cancellation waits until the call is over.
class Inside {
 public:
  Inside() {
    inside = true;
    pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &cancellation_);
  }
  Inside(const Inside&) = delete;
  ~Inside() {
    pthread_setcancelstate(cancellation_, nullptr);
    inside = false;
  }

 private:
  int cancellation_;
};

// Keeps other threads from beginning calls, with the mutex unlocked.
class Change {
 public:
  explicit Change(StateLock& lock) : lock_(lock) {
    session().changing = true;
    lock_.unlock();
  }
  Change(const Change&) = delete;
  ~Change() {
    lock_.lock();
    session().changing = false;
    session().changed.notify_all();
  }

 private:
  StateLock& lock_;
};

// The waiting thread counts the lease down itself, so it goes on even if the control thread is gone.
bool wait_for_turn(StateLock& lock) {
  Session& state = session();
  RunningTimeout patience(kChangeMs);
  while (state.changing || (state.blocked() && !state.in_short_run())) {
    if (!state.blocked() && patience.over()) return false;
    state.changed.wait_for(lock, RunningTimeout::kTick);
  }
  return true;
}

// Needs the mutex, which also keeps a child from being forked while we hold the loader's lock.
std::string why_not_shut_down() {
  Session& state = session();
  if (state.inherited) return kInherited;
  if (state.users && !state.library.shutdown) return "its NVML has no nvmlShutdown";
  if (const char* name = state.handles.lasting())
    return "it has a handle from " + std::string(name) + ", which can't be made again";
  return unknown_use();
}

// The next four run within a Change.

void shut_down() {
  Session& state = session();
  state.handles.before_shutdown(state.has_private_table);
  for (; state.references; --state.references) call_real(state.library.shutdown);
}

int initialize_again() {
  Session& state = session();
  start_control();
  if (const int failed = call_real(state.first_init, state.first_flags)) return failed;
  state.references = 1;
  state.handles.after_init();
  return kSuccess;
}

int program_init(const Function& function, const Arguments& arguments, const Library& library) {
  Session& state = session();
  if (state.users && !state.references)
    if (const int failed = initialize_again()) return failed;
  start_control();  // first: whoever has the device files can be asked to close them
  if (const int failed = invoke(function.real, arguments)) return failed;
  const std::lock_guard lock(state.mutex);
  ++state.references;
  if (state.users++) return kSuccess;
  state.library = library;
  state.first_init = function.real;
  state.first_flags = arguments.words[0];
  state.begun = Clock::now();
  return kSuccess;
}

int program_shutdown(const Function& function) {
  Session& state = session();
  if (!state.users) return call_real(function.real);  // its nvmlInit has bypassed us
  if (state.references == state.users) {
    if (const int failed = call_real(function.real)) return failed;
    --state.references;
  }
  if (state.users == 1) state.handles.clear();
  const std::lock_guard lock(state.mutex);
  if (!--state.users) state.inherited = false;
  return kSuccess;
}

// In such a process our thread ends with NVML. In any other it has no effect on a fork, and stays, so that a take can
// also block the next nvmlInit of a rank that initializes NVML for each sample.
bool has_one_thread_of_its_own() {
  struct stat tasks;
  return stat("/proc/self/task", &tasks) || tasks.st_nlink <= 4;  // two links, and one for each thread
}

// During a take the last nvmlShutdown waits here. So a loop that starts nvidia-smi anew stands still too.
void end_control_if_unused(StateLock& lock) {
  Session& state = session();
  if (state.references || !wait_for_turn(lock) || state.references || !has_one_thread_of_its_own()) return;
  const Change change(lock);
  stop_control();
}

Word init_or_shutdown(const Function& function, const Arguments& arguments) {
  // Before our turn: a constructor that calls NVML holds the loader's lock, which this needs.
  const Library library = function.kind == Kind::kInit ? library_with(function.real) : Library{};
  StateLock lock(session().mutex);
  if (!wait_for_turn(lock)) return kTimeout;
  int result = kSuccess;
  {
    const Change change(lock);
    result = function.kind == Kind::kInit ? program_init(function, arguments, library)
                                          : program_shutdown(function);
  }
  end_control_if_unused(lock);
  return result;
}

Word counted_call(const Function& function, const Arguments& arguments) {
  const Inside ours;
  Session& state = session();
  StateLock lock(state.mutex);
  if (!wait_for_turn(lock)) return kTimeout;
  if (state.users && !state.references) {
    const Change change(lock);
    if (const int failed = initialize_again()) return failed;
  }
  ++state.calls;
  state.has_private_table |= function.kind == Kind::kPrivateTable;
  lock.unlock();
  const Word result = state.handles.call(function, arguments);
  if (function.kind == Kind::kPrivateTable && static_cast<int>(result) == kSuccess)
    wrap_private_table(*arguments.pointer<const Word*>(0));
  lock.lock();
  --state.calls;
  state.changed.notify_all();
  return result;
}

Word wait_for_event(const Function& function, Arguments arguments) {
  for (unsigned left = arguments.words[2];;) {
    const unsigned slice = std::min(left, kEventSliceMs);
    arguments.words[2] = slice;
    left -= slice;
    const Word result = counted_call(function, arguments);
    if (static_cast<int>(result) != kTimeout || !left) return result;
    pthread_testcancel();
  }
}

// The code of libcuda or NCCL, once it has called nvmlInit. Both use NVML during a take, and the job is lost if
// that fails. So their use stays as NVIDIA has built it, and the driver checkpoints it with CUDA.
struct DirectCode {
  const char* file;
  std::atomic<Word> begin{0}, end{0};
};
DirectCode direct_code[] = {{"/libcuda.so"}, {"/libnccl.so"}};

void note_direct_code(Word caller) {
  each_segment(PT_LOAD, [&](const dl_phdr_info& object, Word begin, size_t size) {
    for (DirectCode& code : direct_code) {
      if (caller - begin >= size || !strstr(object.dlpi_name, code.file)) continue;
      code.begin = begin;
      code.end = begin + size;
    }
  });
}

bool is_direct(const Function& function, const void* caller) {
  const auto at = reinterpret_cast<Word>(caller);
  if (function.kind == Kind::kInit) note_direct_code(at);
  for (const DirectCode& code : direct_code)
    if (at < code.end && at >= code.begin) return true;
  return is_nccl_code(caller);
}

void lock_for_fork() {
  if (!inside) session().mutex.lock();
}

void unlock_in_parent() {
  if (!inside) session().mutex.unlock();
}

// Parent and child would share one client of the kernel's driver, which either one's nvmlShutdown frees. So we
// never shut down what a child has inherited.
void reset_in_child() {
  Session& state = session();
  new (&state.mutex) std::mutex;
  new (&state.changed) std::condition_variable;
  state.calls = 0;
  state.inherited = state.references;
  state.changing = false;
  state.lease.reset();
  forget_control();
}

}  // namespace

Word call(const Function& function, const Arguments& arguments, const void* caller) {
  if (inside) return invoke(function.real, arguments);
  const bool direct = is_direct(function, caller);
  if (direct || function.kind == Kind::kInit || function.kind == Kind::kShutdown) {
    const Inside ours;
    return direct ? invoke(function.real, arguments) : init_or_shutdown(function, arguments);
  }
  if (function.kind == Kind::kWaitForEvent) return wait_for_event(function, arguments);
  return counted_call(function, arguments);
}

// Not in a handler of pthread_atfork: before 2.36, glibc holds a lock there that unloading a library needs too.
pid_t fork_without_nvml(pid_t (*real_fork)()) {
  if (!session_exists || inside) return real_fork();
  Session& state = session();
  std::optional<Inside> ours(std::in_place);
  StateLock lock(state.mutex);
  RunningTimeout patience(kForkMs);
  while (state.changing && !patience.over()) state.changed.wait_for(lock, RunningTimeout::kTick);
  std::optional<Change> change;
  if (!state.changing) {
    state.changing = true;  // so that no call begins while we wait
    while (state.calls && !patience.over()) state.changed.wait_for(lock, RunningTimeout::kTick);
    const bool can = state.references && !state.calls && why_not_shut_down().empty();
    const bool blocked = state.blocked();
    change.emplace(lock);
    if (can) shut_down();
    if (!state.references && !blocked && has_one_thread_of_its_own()) stop_control();
  } else {
    lock.unlock();
  }
  ours.reset();
  const pid_t child = real_fork();
  const int error = errno;
  change.reset();
  errno = error;
  return child;
}

bool release(int64_t lease_ms) {
  const Inside ours;
  Session& state = session();
  StateLock lock(state.mutex);
  state.lease.emplace(lease_ms);
  if (state.changing || state.calls || state.in_short_run()) return false;
  if (!state.references || !why_not_shut_down().empty()) return true;
  const Change change(lock);
  shut_down();
  return true;
}

void resume() {
  const std::lock_guard lock(session().mutex);
  session().lease.reset();
  session().changed.notify_all();
}

bool is_blocked() {
  const std::lock_guard lock(session().mutex);
  return session().blocked();
}

std::string refusal() {
  const std::lock_guard lock(session().mutex);
  return why_not_shut_down();
}

std::mutex& state_mutex() { return session().mutex; }

}  // namespace cwsnap::nvml
