// Calls into libcwverbs.so, our library between NCCL and rdma-core.
#pragma once

#include <string>

namespace cwsnap {

// The path of another of our libraries. In a container, that is the copy of the same build.
std::string beside_this_library(const char* file);

namespace verbs {
enum class NetPlugin { counts, ignored };
// Why this NCCL can't use libcwverbs.so, or nothing. It changes nothing.
std::string obstacle(NetPlugin);
// Lets libcwverbs.so turn InfiniBand on, if this NCCL is certain to use it. Call it once, before the first init.
bool offer();
bool in_use();
// These return why they failed, or nothing.
std::string down();
std::string up();
}  // namespace verbs

}  // namespace cwsnap
