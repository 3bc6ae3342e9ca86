// Shows NCCL the same machine on every host. It chooses between P2P, shared memory and GPUDirect by the processor's
// vendor and by the PCI tree (its graph/paths.cc), and binds its threads to the processors of a NUMA node.
#include <cerrno>
#include <cstdio>
#include <cstring>

extern "C" FILE* __real_fopen(const char* path, const char* mode);
extern "C" char* __real_realpath(const char* path, char* resolved);

namespace {

// NCCL reads this file unless NCCL_TOPO_FILE names another, and asks the host only for what the file leaves out.
constexpr char kDefaultFile[] = "/var/run/nvidia-topologyd/virtualTopology.xml";
// A device that sysfs does not know hangs on the processor with the number -1. PROCESSOR is in __init__.py.
char topology[] = "<system version=\"1\"><cpu numaid=\"-1\" " PROCESSOR "></cpu></system>";

bool is_hidden(const char* path) {
  constexpr const char* kHidden[] = {"/sys/class/pci_bus/", "/sys/class/net/", "/sys/devices/", "/etc/nccl.conf"};
  for (const char* start : kHidden) {
    if (strncmp(path, start, strlen(start)) != 0) continue;
    errno = ENOENT;
    return true;
  }
  return false;
}

}  // namespace

extern "C" FILE* __wrap_fopen(const char* path, const char* mode) {
  if (strcmp(path, kDefaultFile) == 0) return fmemopen(topology, strlen(topology), "r");
  return is_hidden(path) ? nullptr : __real_fopen(path, mode);
}

extern "C" char* __wrap_realpath(const char* path, char* resolved) {
  return is_hidden(path) ? nullptr : __real_realpath(path, resolved);
}
