#include "imports.h"

#include <cstdlib>
#include <cstring>

namespace cwsnap::keep::imports {

std::string obstacle() {
  const char* off = getenv("NCCL_P2P_DISABLE");
  return off && !strcmp(off, "1") ? "" : "NCCL_P2P_DISABLE is not 1";
}

std::string release() { return ""; }
std::string map_again(int64_t) { return ""; }

}  // namespace cwsnap::keep::imports
