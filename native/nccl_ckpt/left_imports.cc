#include "left_imports.h"

#include <dirent.h>
#include <unistd.h>

#include <cerrno>
#include <cstdio>
#include <cstdlib>
#include <cstring>

#include "keep/imports.h"
#include "keep/imports/vmm.h"
#include "real.h"
#include "threads.h"

namespace cwsnap {
namespace {

constexpr char kServiceThread[] = "NCCL Service";
constexpr int64_t kThreadExitMs = 500;

bool is_service_thread(const std::string& tid) {
  FILE* file = fopen(("/proc/self/task/" + tid + "/comm").c_str(), "re");
  if (!file) return errno != ENOENT && errno != ESRCH;
  char name[sizeof kServiceThread] = "";
  const bool matches = fgets(name, sizeof name, file) && !strcmp(name, kServiceThread);
  fclose(file);
  return matches;
}

// A communicator that was made past our wrappers shows only by its thread. Its kernels need their imports.
bool may_have_communicator() {
  const char* names_threads = getenv("NCCL_SET_THREAD_NAME");
  DIR* threads = names_threads && atoi(names_threads) == 1 ? opendir("/proc/self/task") : nullptr;
  if (!threads) return true;
  bool has_service = false;
  while (const dirent* entry = readdir(threads)) has_service |= *entry->d_name != '.' && is_service_thread(entry->d_name);
  closedir(threads);
  return has_service;
}

sharing::CuResult release_import(const sharing::NcclImport& import) {
  cuda::use(import.context);
  for (const auto& [address, size] : import.mappings) {
    if (const auto failed = keep::vmm::unmap(address, size)) return failed;
    // NCCL reserves a range for each mapping. If it ever does otherwise, this fails, and only addresses are lost.
    keep::vmm::NamedFunction{"cuMemAddressFree"}(address, size);
  }
  for (const auto handle : import.references)
    if (const auto failed = keep::vmm::release(handle)) return failed;
  return 0;
}

}  // namespace

std::string release_left_imports() {
  if (sharing::imports_of_nccl().empty()) return "";
  // /proc lists a thread for a moment after it was joined.
  for (RunningTimeout patience(kThreadExitMs); may_have_communicator(); usleep(1000))
    if (patience.over()) return "";
  keep::imports::forget();
  for (const auto& [number, import] : sharing::imports_of_nccl())
    if (const auto failed = release_import(import))
      return "the driver's error " + std::to_string(failed) + " kept us from releasing an import that NCCL has left";
  return "";
}

}  // namespace cwsnap
