// The socket and thread through which a take reaches a process that uses NVML. They begin with nvmlInit. A
// process with one thread loses them when NVML is shut down, so that it is single-threaded when it forks.
#pragma once

namespace cwsnap::nvml {

// Only one thread at a time may call these two. If the start fails, a take finds no socket and refuses.
void start_control();
void stop_control();

// In a forked child, which has the descriptors but not the thread.
void forget_control();

}  // namespace cwsnap::nvml
