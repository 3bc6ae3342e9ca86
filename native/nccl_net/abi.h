// The interface between NCCL and a net plugin, stated in our own words: layouts and sizes. Checked against
// NCCL 2.30's plugin headers for versions 6, 8, 10, 11 and 12.
#pragma once

#include <cstddef>
#include <cstdint>

namespace cwsnap::abi {

enum Result : int {
  kSuccess = 0,
  kSystemError = 2,
  kInternalError = 3,
  kInvalidArgument = 4,
  kInvalidUsage = 5,
  kRemoteError = 6,
};

constexpr int kPointerHost = 1, kPointerGpu = 2, kPointerDmabuf = 4;
constexpr size_t kHandleBytes = 128;
constexpr int kMostRequests = 32;               // NCCL's limit for one communicator …
constexpr int kMostReceives = 8;                // … times the receives that one request may group
constexpr size_t kMostBytes = size_t{1} << 30;  // per message: `test` reports sizes as int
constexpr int kLogWarn = 2;
constexpr int kLogInfo = 3;
constexpr unsigned long kLogNet = 0x10;

using Logger = void (*)(int level, unsigned long flags, const char* file, int line, const char* format, ...);

struct Config {
  int trafficClass;
};

struct Properties6 {
  char* name;
  char* pciPath;
  uint64_t guid;
  int ptrSupport, speed, port;
  float latency;
  int maxComms, maxRecvs;
};

struct Properties8 {
  char* name;
  char* pciPath;
  uint64_t guid;
  int ptrSupport, regIsGlobal, speed, port;
  float latency;
  int maxComms, maxRecvs, netDeviceType, netDeviceVersion;
};

struct Properties10 {
  char* name;
  char* pciPath;
  uint64_t guid;
  int ptrSupport, regIsGlobal, forceFlush, speed, port;
  float latency;
  int maxComms, maxRecvs, netDeviceType, netDeviceVersion;
  int deviceCount, devices[4];
  size_t maxP2pBytes, maxCollBytes;
};

struct Properties11 : Properties10 {
  int maxMultiRequestSize;
};

struct Properties12 {
  char* name;
  char* pciPath;
  uint64_t guid;
  int ptrSupport, regIsGlobal, forceFlush, speed, port;
  float latency;
  int maxComms, maxRecvs, netDeviceType, netDeviceVersion;
  int deviceCount, devices[8];
  size_t maxP2pBytes, maxCollBytes;
  int maxMultiRequestSize;
  int16_t railId, planeId;
};

static_assert(sizeof(Properties6) == 48 && sizeof(Properties8) == 64);
static_assert(sizeof(Properties10) == 104 && sizeof(Properties11) == 112 && sizeof(Properties12) == 128);

// The functions that all versions share, from regMrDmaBuf to closeListen, differ in their size type and in
// the profiler handles that version 10 added.
struct Net6 {
  const char* name;
  int (*init)(Logger);
  int (*devices)(int*);
  int (*getProperties)(int, Properties6*);
  int (*listen)(int, void*, void**);
  int (*connect)(int, void*, void**);
  int (*accept)(void*, void**);
  int (*regMr)(void*, void*, int, int, void**);
  int (*regMrDmaBuf)(void*, void*, size_t, int, uint64_t, int, void**);
  int (*deregMr)(void*, void*);
  int (*isend)(void*, void*, int, int, void*, void**);
  int (*irecv)(void*, int, void**, int*, int*, void**, void**);
  int (*iflush)(void*, int, void**, int*, void**, void**);
  int (*test)(void*, int*, int*);
  int (*closeSend)(void*);
  int (*closeRecv)(void*);
  int (*closeListen)(void*);
};

struct Net8 {
  const char* name;
  int (*init)(Logger);
  int (*devices)(int*);
  int (*getProperties)(int, Properties8*);
  int (*listen)(int, void*, void**);
  int (*connect)(int, void*, void**, void**);
  int (*accept)(void*, void**, void**);
  int (*regMr)(void*, void*, size_t, int, void**);
  int (*regMrDmaBuf)(void*, void*, size_t, int, uint64_t, int, void**);
  int (*deregMr)(void*, void*);
  int (*isend)(void*, void*, int, int, void*, void**);
  int (*irecv)(void*, int, void**, int*, int*, void**, void**);
  int (*iflush)(void*, int, void**, int*, void**, void**);
  int (*test)(void*, int*, int*);
  int (*closeSend)(void*);
  int (*closeRecv)(void*);
  int (*closeListen)(void*);
  int (*getDeviceMr)(void*, void*, void**);
  int (*irecvConsumed)(void*, int, void*);
};

struct Net10 {
  const char* name;
  int (*init)(Logger, void*);
  int (*devices)(int*);
  int (*getProperties)(int, Properties10*);
  int (*listen)(int, void*, void**);
  int (*connect)(int, Config*, void*, void**, void**);
  int (*accept)(void*, void**, void**);
  int (*regMr)(void*, void*, size_t, int, void**);
  int (*regMrDmaBuf)(void*, void*, size_t, int, uint64_t, int, void**);
  int (*deregMr)(void*, void*);
  int (*isend)(void*, void*, size_t, int, void*, void*, void**);
  int (*irecv)(void*, int, void**, size_t*, int*, void**, void**, void**);
  int (*iflush)(void*, int, void**, int*, void**, void**);
  int (*test)(void*, int*, int*);
  int (*closeSend)(void*);
  int (*closeRecv)(void*);
  int (*closeListen)(void*);
  int (*getDeviceMr)(void*, void*, void**);
  int (*irecvConsumed)(void*, int, void*);
  int (*makeVDevice)(int*, void*);
};

template <typename Properties>
struct NetWithContext {  // versions 11 and 12
  const char* name;
  int (*init)(void**, uint64_t, Config*, Logger, void*);
  int (*devices)(int*);
  int (*getProperties)(int, Properties*);
  int (*listen)(void*, int, void*, void**);
  int (*connect)(void*, int, void*, void**, void**);
  int (*accept)(void*, void**, void**);
  int (*regMr)(void*, void*, size_t, int, void**);
  int (*regMrDmaBuf)(void*, void*, size_t, int, uint64_t, int, void**);
  int (*deregMr)(void*, void*);
  int (*isend)(void*, void*, size_t, int, void*, void*, void**);
  int (*irecv)(void*, int, void**, size_t*, int*, void**, void**, void**);
  int (*iflush)(void*, int, void**, int*, void**, void**);
  int (*test)(void*, int*, int*);
  int (*closeSend)(void*);
  int (*closeRecv)(void*);
  int (*closeListen)(void*);
  int (*getDeviceMr)(void*, void*, void**);
  int (*irecvConsumed)(void*, int, void*);
  int (*makeVDevice)(int*, void*);
  int (*finalize)(void*);
  int (*setNetAttr)(void*, void*);
};

using Net11 = NetWithContext<Properties11>;
using Net12 = NetWithContext<Properties12>;

static_assert(sizeof(Net6) == 136 && sizeof(Net8) == 152 && sizeof(Net10) == 160);
static_assert(sizeof(Net11) == 176 && sizeof(Net12) == 176);

}  // namespace cwsnap::abi
