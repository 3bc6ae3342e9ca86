// A process's use of NVML: it counts nvmlInit and nvmlShutdown, shuts NVML down for a take or a fork, and
// initializes it again in the program's next call (docs/internals/monitors.md).
//
// Before libc's fork we wait up to 2 s for other threads' calls, and shut NVML down in the parent. So the
// child inherits no device file, and both can use their handles, at the cost of an nvmlInit each. vfork and
// posix_spawn are not affected. A take refuses a child that has inherited an initialized NVML. If nvmlInit
// fails, the program's call returns that error, and its next call tries again.
#pragma once

#include <sys/types.h>

#include <mutex>
#include <string>

#include "abi.h"

namespace cwsnap::nvml {

// Makes one call of the program. `caller` is its return address.
Word call(const Function& function, const Arguments& arguments, const void* caller);

// Forks while NVML is shut down, if possible, so that the child inherits no device file.
pid_t fork_without_nvml(pid_t (*real_fork)());

// The rest serves the control socket.

// Blocks the program's calls for `lease_ms` of running time, and shuts NVML down unless a call is under way or
// there is a refusal. Returns false if it has to be asked again.
bool release(int64_t lease_ms);

// Lets the program's calls continue.
void resume();

// Returns whether calls are blocked. Ask at least once a tick while they are.
bool is_blocked();

// Returns why we can't shut NVML down, or nothing.
std::string refusal();

// Held across a fork.
std::mutex& state_mutex();

}  // namespace cwsnap::nvml
