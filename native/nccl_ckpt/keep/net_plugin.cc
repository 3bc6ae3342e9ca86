#include "net_plugin.h"

#include <mutex>
#include <vector>

#include "../../nccl_net/rdma/dmabuf.h"
#include "../driver/lookup.h"
#include "../loaded_code.h"

namespace cwsnap::keep::net_plugin {
namespace {

using Command = int (*)(const char* line, char* why, size_t size);

constexpr int kOldestAbi = 2;
constexpr int kNewestAbi = 24;  // far above any NCCL's

struct LoadedPlugins {
  std::string ours;
  std::string other;
};

// Only the library's own symbols count: dlsym also searches its dependencies.
void* own_symbol(void* library, const std::string& path, const std::string& name) {
  void* symbol = real_dlsym(library, name.c_str());
  return symbol && path_of(symbol) == path ? symbol : nullptr;
}

LoadedPlugins search() {
  std::vector<std::string> paths;
  each_segment(PT_DYNAMIC, [&](const auto& object, auto, auto) { paths.push_back(object.dlpi_name); });
  LoadedPlugins found;
  for (const std::string& path : paths) {
    void* library = path.empty() ? nullptr : loaded(path.c_str());
    if (!library) continue;
    bool is_plugin = false;
    for (int abi = kOldestAbi; abi <= kNewestAbi && !is_plugin; ++abi)
      is_plugin = own_symbol(library, path, "ncclNetPlugin_v" + std::to_string(abi));
    if (is_plugin) (own_symbol(library, path, "cw_net_command") ? found.ours : found.other) = path;
    dlclose(library);
  }
  return found;
}

// A take asks with each of its commands, and torch has hundreds of libraries.
LoadedPlugins loaded_plugins() {
  static std::mutex mutex;
  static auto& last = *new LoadedPlugins;
  static unsigned long long searched_loads;
  const std::lock_guard lock(mutex);
  if (const auto loads = count_of_loads(); loads != searched_loads) {
    last = search();
    searched_loads = loads;
  }
  return last;
}

// Null unless NCCL has loaded our plugin. The plugin is never unloaded.
void* function_of_ours(const char* name) {
  const std::string path = loaded_plugins().ours;
  void* library = path.empty() ? nullptr : loaded(path.c_str());
  if (!library) return nullptr;
  void* function = real_dlsym(library, name);
  dlclose(library);
  return function;
}

}  // namespace

std::string command(const std::string& line) {
  const auto carry_out = reinterpret_cast<Command>(function_of_ours("cw_net_command"));
  char why[512] = "";
  const bool failed = carry_out && carry_out(line.c_str(), why, sizeof why);
  return failed ? "the net plugin refused " + line.substr(0, line.find(' ')) + ": " + why : "";
}

std::string obstacle() {
  if (const std::string other = loaded_plugins().other; !other.empty())
    return "it has loaded the net plugin " + other + ", whose connections can't be reopened";
  const auto ask = reinterpret_cast<decltype(&cw_net_obstacle)>(function_of_ours("cw_net_obstacle"));
  const char* why = ask ? ask() : nullptr;
  return why ? why : "";
}

}  // namespace cwsnap::keep::net_plugin
