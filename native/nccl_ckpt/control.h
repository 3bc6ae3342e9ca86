// The control socket and its thread. Both begin with the first communicator.
#pragma once

#include <cstdint>

namespace cwsnap {

bool start_control();  // true if it runs, now or already
uint64_t random_number();

}  // namespace cwsnap
