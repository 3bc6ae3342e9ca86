// The control socket and its thread. Both begin with the first communicator, or the first step (step_ends.cc).
#pragma once

#include <cstdint>

namespace cwsnap {

bool start_control();  // true if it runs, now or already
uint64_t random_number();

}  // namespace cwsnap
