// The part of NCCL's interface that several of our files use (nccl.h, up to 2.32).
#pragma once

#include <cstddef>
#include <cstdint>

#define CW_EXPORT extern "C" __attribute__((visibility("default")))

namespace cwsnap {

enum Result : int {
  kSuccess = 0,
  kCudaError = 1,
  kSystemError = 2,
  kInvalidArgument = 4,
  kInvalidUsage = 5,
  kRemoteError = 6,
  kInProgress = 7,
  kTimeout = 8,
};

inline bool accepted(Result result) { return result == kSuccess || result == kInProgress; }

constexpr size_t kTypeSizes[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};  // by ncclDataType_t

using Handle = struct ncclComm*;
using Stream = struct CUstream_st*;
using Context = struct CUctx_st*;

// A magic number of 8 bytes, then the root's sockaddr (ncclBootstrapHandle in NCCL's bootstrap.h).
struct UniqueId {
  unsigned char bytes[128];
};

CW_EXPORT Result ncclGetVersion(int*);
CW_EXPORT Result ncclGetUniqueId(UniqueId*);
CW_EXPORT Result ncclCommInitRank(Handle*, int size, UniqueId, int rank);
CW_EXPORT Result ncclCommInitRankConfig(Handle*, int size, UniqueId, int rank, void* config);
CW_EXPORT Result ncclCommInitRankScalable(Handle*, int size, int rank, int count, UniqueId*, void* config);
CW_EXPORT Result ncclCommFinalize(Handle);
CW_EXPORT Result ncclCommDestroy(Handle);
CW_EXPORT Result ncclCommAbort(Handle);
CW_EXPORT Result ncclCommGetAsyncError(Handle, Result*);
CW_EXPORT Result ncclCommCount(Handle, int*);
CW_EXPORT Result ncclCommUserRank(Handle, int*);
CW_EXPORT Result ncclCommCuDevice(Handle, int*);
CW_EXPORT Result ncclCommRegister(Handle, void* buffer, size_t, void** registration);
CW_EXPORT Result ncclRedOpCreatePreMulSum(int* op, void* scalar, int type, int residence, Handle);
CW_EXPORT Result ncclAllReduce(const void*, void*, size_t count, int type, int op, Handle, Stream);
CW_EXPORT Result ncclReduceScatter(const void*, void*, size_t count, int type, int op, Handle, Stream);
CW_EXPORT Result ncclReduce(const void*, void*, size_t count, int type, int op, int root, Handle, Stream);
CW_EXPORT Result ncclAllGather(const void*, void*, size_t count, int type, Handle, Stream);
CW_EXPORT Result ncclBroadcast(const void*, void*, size_t count, int type, int root, Handle, Stream);
CW_EXPORT Result ncclSend(const void*, size_t count, int type, int peer, Handle, Stream);
CW_EXPORT Result ncclRecv(void*, size_t count, int type, int peer, Handle, Stream);
CW_EXPORT Result ncclGroupStart();
CW_EXPORT Result ncclGroupEnd();
CW_EXPORT Result ncclGroupSimulateEnd(void* estimate);

}  // namespace cwsnap
