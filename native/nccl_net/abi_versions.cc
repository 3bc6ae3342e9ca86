// The tables that NCCL looks for, one for each version of its interface. It takes the newest that it knows.
#include "core.h"

namespace cwsnap {
namespace {

using namespace abi;

int init_once(Logger logger) { return core::init(logger); }
int init_with_profiler(Logger logger, void*) { return core::init(logger); }

// A communicator's context is its traffic class, plus one.
int init_with_context(void** context, uint64_t, Config* config, Logger logger, void*) {
  *context = reinterpret_cast<void*>(intptr_t{config && config->trafficClass >= 0 ? config->trafficClass + 1 : 0});
  return core::init(logger);
}
int finalize(void*) { return core::finalize(); }

template <typename Properties>
int properties(int device, Properties* to) {
  Properties12 all;
  if (const int error = core::properties(device, &all)) return error;
  *to = {};
  to->name = all.name;
  to->pciPath = all.pciPath;
  to->guid = all.guid;
  to->ptrSupport = all.ptrSupport;
  to->speed = all.speed;
  to->port = all.port;
  to->maxComms = all.maxComms;
  to->maxRecvs = all.maxRecvs;
  if constexpr (sizeof(Properties) >= sizeof(Properties10)) {
    to->deviceCount = all.deviceCount;
    to->devices[0] = all.devices[0];
    to->maxP2pBytes = all.maxP2pBytes;
    to->maxCollBytes = all.maxCollBytes;
  }
  if constexpr (sizeof(Properties) >= sizeof(Properties11)) to->maxMultiRequestSize = all.maxMultiRequestSize;
  if constexpr (sizeof(Properties) >= sizeof(Properties12)) to->railId = all.railId, to->planeId = all.planeId;
  return kSuccess;
}

int listen_with_context(void*, int device, void* handle, void** listener) {
  return core::listen(device, handle, listener);
}
int connect6(int device, void* handle, void** sender) { return core::connect(device, -1, handle, sender); }
int connect8(int device, void* handle, void** sender, void**) { return connect6(device, handle, sender); }
int connect10(int device, Config* config, void* handle, void** sender, void**) {
  return core::connect(device, config ? config->trafficClass : -1, handle, sender);
}
int connect_with_context(void* context, int device, void* handle, void** sender, void**) {
  return core::connect(device, static_cast<int>(reinterpret_cast<intptr_t>(context)) - 1, handle, sender);
}
int accept8(void* listener, void** receiver, void**) { return core::accept(listener, receiver); }

template <typename Size>
int register_memory(void* comm, void* data, Size size, int type, void** memory) {
  return core::register_memory(comm, data, size, type, 0, -1, memory);
}

int send_int(void* sender, void* data, int size, int tag, void* memory, void** request) {
  return size < 0 ? kInvalidArgument : core::send(sender, data, size, tag, memory, request);
}
int send_size(void* sender, void* data, size_t size, int tag, void* memory, void*, void** request) {
  return core::send(sender, data, size, tag, memory, request);
}
int receive_int(void* receiver, int count, void** data, int* sizes, int* tags, void** memories, void** request) {
  return core::receive(receiver, count, data, sizes, tags, memories, request);
}
int receive_size(void* receiver, int count, void** data, size_t* sizes, int* tags, void** memories, void**,
                 void** request) {
  return core::receive(receiver, count, data, sizes, tags, memories, request);
}

constexpr char kName[] = "cwsnap";

template <typename Net, typename Properties>
constexpr Net with_context() {
  return {kName,
          init_with_context,
          core::devices,
          properties<Properties>,
          listen_with_context,
          connect_with_context,
          accept8,
          register_memory<size_t>,
          core::register_memory,
          core::deregister_memory,
          send_size,
          receive_size,
          core::flush,
          core::test,
          core::close_sender,
          core::close_receiver,
          core::close_listener,
          nullptr,
          nullptr,
          nullptr,
          finalize,
          nullptr};
}

}  // namespace
}  // namespace cwsnap

#define CWSNAP_EXPORT extern "C" __attribute__((visibility("default"))) const

using namespace cwsnap;

CWSNAP_EXPORT abi::Net6 ncclNetPlugin_v6 = {kName,
                                            init_once,
                                            core::devices,
                                            properties<abi::Properties6>,
                                            core::listen,
                                            connect6,
                                            core::accept,
                                            register_memory<int>,
                                            core::register_memory,
                                            core::deregister_memory,
                                            send_int,
                                            receive_int,
                                            core::flush,
                                            core::test,
                                            core::close_sender,
                                            core::close_receiver,
                                            core::close_listener};

CWSNAP_EXPORT abi::Net8 ncclNetPlugin_v8 = {kName,
                                            init_once,
                                            core::devices,
                                            properties<abi::Properties8>,
                                            core::listen,
                                            connect8,
                                            accept8,
                                            register_memory<size_t>,
                                            core::register_memory,
                                            core::deregister_memory,
                                            send_int,
                                            receive_int,
                                            core::flush,
                                            core::test,
                                            core::close_sender,
                                            core::close_receiver,
                                            core::close_listener,
                                            nullptr,
                                            nullptr};

CWSNAP_EXPORT abi::Net10 ncclNetPlugin_v10 = {kName,
                                              init_with_profiler,
                                              core::devices,
                                              properties<abi::Properties10>,
                                              core::listen,
                                              connect10,
                                              accept8,
                                              register_memory<size_t>,
                                              core::register_memory,
                                              core::deregister_memory,
                                              send_size,
                                              receive_size,
                                              core::flush,
                                              core::test,
                                              core::close_sender,
                                              core::close_receiver,
                                              core::close_listener,
                                              nullptr,
                                              nullptr,
                                              nullptr};

CWSNAP_EXPORT abi::Net11 ncclNetPlugin_v11 = with_context<abi::Net11, abi::Properties11>();
CWSNAP_EXPORT abi::Net12 ncclNetPlugin_v12 = with_context<abi::Net12, abi::Properties12>();
