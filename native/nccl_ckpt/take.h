// The slow steps of a take. Call these with the mutex held; they return at once, false if no thread starts.
#pragma once

#include "process.h"

namespace cwsnap {

bool prepare(Process&, int ranks_per_root);
bool go_down(Process&);
// `lease_expired`: no command asked for this, so nobody has confirmed that the GPUs are back.
bool resume(Process&, bool lease_expired);

}  // namespace cwsnap
