// Releases the GPU memory that NCCL has imported from other processes, and maps it again at the same addresses.
// The driver can't restore a process that holds an import. Each function returns why it failed, or nothing.
// The parts are in imports/, and the design is in docs/internals/gpu-sharing.md.
#pragma once

#include <cstdint>
#include <string>

namespace cwsnap::keep::imports {

// Why some import could not be released and mapped again.
std::string obstacle();
// Call it while no kernel runs and no NCCL call is open. After a failure, `map_again` undoes what was done.
std::string release();
// Maps what was released. Waits up to `limit_ms` in all: for our exporters to resume, and for our importers.
std::string map_again(int64_t limit_ms);
// Stops following all imports, since NCCL will never use them again. The caller ends them.
void forget();

}  // namespace cwsnap::keep::imports
