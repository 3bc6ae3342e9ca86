// The functions that NCCL calls, implemented once for all versions of its interface (abi_versions.cc).
#pragma once

#include "abi.h"

namespace cwsnap::core {

int init(abi::Logger logger);
// Stops the plugin's thread when every `init` has had its `finalize`.
int finalize();
int devices(int* count);
int properties(int device, abi::Properties12* found);
int listen(int device, void* handle, void** listener);
int connect(int device, void* handle, void** sender);
int accept(void* listener, void** receiver);
int send(void* sender, void* data, size_t size, int tag, void** request);
template <typename Size>
int receive(void* receiver, int count, void** data, const Size* sizes, const int* tags, void** request);
int test(void* request, int* done, int* sizes);
int close_sender(void* sender);
int close_receiver(void* receiver);
int close_listener(void* listener);

}  // namespace cwsnap::core
