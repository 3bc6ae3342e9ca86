// Calls into libcwverbs.so, our library between NCCL and rdma-core.
#pragma once

#include <string>

namespace cwsnap {

namespace verbs {
// Lets libcwverbs.so turn InfiniBand on, if this NCCL is certain to use it. Call it before each init.
void offer();
bool in_use();
// These return why they failed, or nothing.
std::string down();
std::string up();
}  // namespace verbs

}  // namespace cwsnap
