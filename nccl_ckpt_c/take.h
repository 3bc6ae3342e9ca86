// The slow steps of a take. Call these with the mutex held; they return at once, false if no thread starts.
#pragma once

#include "process.h"

namespace cwsnap {

bool prepare(Process&);
bool go_down(Process&);
// `unbidden`: the lease has run out, so nobody has said that the GPUs are back.
bool resume(Process&, bool unbidden);

}  // namespace cwsnap
