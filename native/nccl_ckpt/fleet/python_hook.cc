// Brings the hook that ends steps into the Python processes of a fleet's job (docs/internals/nccl.md).
//
// The job's own PYTHONPATH must stay as it is: in `PYTHONPATH=$PYTHONPATH:DIR`, an empty one stands for the working
// folder. So the hook is added only here, before Python reads the variable, and takes itself out again.
#include <errno.h>
#include <unistd.h>

#include <cstdlib>
#include <cstring>
#include <string>

namespace cwsnap {
namespace {

__attribute__((constructor)) void add_hook_to_python_path() {
  const char* folder = getenv("CWSNAP_HOOK_FOLDER");
  const bool is_python = !strncmp(program_invocation_short_name, "python", strlen("python"));
  if (!folder || !is_python || access(folder, R_OK)) return;
  const std::string others = getenv("PYTHONPATH") ? getenv("PYTHONPATH") : "";
  if (others.find(folder) != std::string::npos) return;
  setenv("PYTHONPATH", (others.empty() ? folder : folder + (":" + others)).c_str(), 1);
  setenv("CWSNAP_HOOK_ADDED", "1", 1);
}

}  // namespace
}  // namespace cwsnap
