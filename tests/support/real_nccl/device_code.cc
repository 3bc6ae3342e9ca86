// Linked ahead of NCCL's archive, these symbols keep its device code out. kernel.cc does that code's work.
#include <array>

#include "layout.h"

namespace {

constexpr int kFunctions = 2100;

void only_kernel() {}

template <typename Entry>
constexpr auto table(Entry entry) {
  std::array<decltype(entry(0)), kFunctions> rows{};
  for (int row = 0; row < kFunctions; ++row) rows[row] = entry(row);
  return rows;
}

}  // namespace

// A function's number is its row, so that kernel.cc can decode it.
auto ncclDevFuncRowToId = table([](int row) { return row; });
auto ncclDevKernelForFunc = table([](int) { return &only_kernel; });
bool ncclDevKernelForFuncIsSpecialized[kFunctions];
int ncclDevKernelCount = 1, ncclDevKernelRequirements[1];
void (*ncclDevKernelList[])() = {only_kernel, nullptr};

// The types' names are part of the symbols.
typedef enum {} ncclDataType_t;
enum ncclSymkKernelId {};
struct ncclDevRedOpFull {
  long words[3];
};

// There are no kernels for symmetric memory, and no device API.
int ncclSymkKernelCount, ncclSymkKernelRequirements[1], ncclSymkKernelMaxDynamicSmem[1];
void* ncclSymkKernelList[1];
int ncclSymkGetKernelIndex(ncclSymkKernelId, int, ncclDataType_t) { return -1; }
int ncclGinResetSignalsAndCounters(struct ncclComm*, const struct ncclDevComm*) { return 5; }  // ncclInvalidUsage

// A collective of one rank is a copy.
extern "C" int cudaMemcpyAsync(void* to, const void* from, size_t bytes, int kind, struct CUstream_st* stream);
int ncclLaunchOneRank(void* to, const void* from, size_t count, ncclDevRedOpFull, ncclDataType_t type,
                      CUstream_st* stream) {
  return cudaMemcpyAsync(to, from, count * layout::kTypeBytes[type], 4, stream);  // cudaMemcpyDefault
}

// The archive was compiled for glibc 2.38, which has new names for these.
#define OLD_NAME(name) \
  __asm__(".pushsection .text\n.globl __isoc23_" #name "\n.hidden __isoc23_" #name "\n__isoc23_" #name ": jmp " #name "@PLT\n.popsection");
OLD_NAME(fscanf)
OLD_NAME(sscanf)
OLD_NAME(strtol)
OLD_NAME(strtoll)
OLD_NAME(strtoul)
OLD_NAME(strtoull)
