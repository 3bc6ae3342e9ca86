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
// `traffic_class`: the communicator's, or -1.
int connect(int device, int traffic_class, void* handle, void** sender);
int accept(void* listener, void** receiver);
// `dmabuf`: -1 for none.
int register_memory(void* comm, void* data, size_t size, int type, uint64_t offset, int dmabuf, void** memory);
int deregister_memory(void* comm, void* memory);
int send(void* sender, void* data, size_t size, int tag, void* memory, void** request);
// A receive always has a request, even if NCCL offers to go without (LL, LL128). A failover may write the
// same bytes again, so the buffer must not be reused before `test` says so.
template <typename Size>
int receive(void* receiver, int count, void** data, const Size* sizes, const int* tags, void** memories,
            void** request);
int flush(void* receiver, int count, void** data, int* sizes, void** memories, void** request);
int test(void* request, int* done, int* sizes);
int close_sender(void* sender);
int close_receiver(void* receiver);
int close_listener(void* listener);

}  // namespace cwsnap::core
