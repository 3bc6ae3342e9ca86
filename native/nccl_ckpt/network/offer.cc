#include "offer.h"

#include <atomic>
#include <cstdlib>
#include <mutex>
#include <utility>
#include <vector>

#include "../../slurm/added_variables.h"
#include "../real.h"
#include "variables.h"

namespace cwsnap::network::offer {
namespace {

// snapshot/gpu/offer.py has these names too.
constexpr char kOffer[] = "CWSNAP_NCCL_OFFER";
constexpr char kJob[] = "CWSNAP_NCCL_JOB";
constexpr char kPartial[] = "CWSNAP_NCCL_PARTIAL";
constexpr char kThreadNames[] = "NCCL_SET_THREAD_NAME";
constexpr char kIbDisable[] = "NCCL_IB_DISABLE";
constexpr int kFirstWithCheckpoints = 12080;  // the CUDA version of driver 570

// Never freed: NCCL's threads outlive `exit`.
struct Decision {
  std::mutex mutex;
  std::atomic<State> state{getenv(kOffer) ? State::open : State::none};
  std::string why;
  std::string own_ib_disable;  // the job's 0, which we have replaced
  std::vector<const char*> network_variables;  // that the job has left to the choice of a network
};

Decision& decision() {
  static auto* const only = new Decision;
  return *only;
}

// A rank that has accepted passes its variables on to its children, which decide for themselves.
void remove_inherited() {
  static std::once_flag once;
  std::call_once(once, [] { cw_remove_added("NCCL_"); });
}

// How many ranks the job's launcher has started; 0 if it does not say.
int world_size() {
  for (const char* name : {"WORLD_SIZE", "OMPI_COMM_WORLD_SIZE", "SLURM_NTASKS"})
    if (const char* value = getenv(name)) return atoi(value);
  return 0;
}

}  // namespace

State state() { return decision().state; }

uint64_t job() {
  if (state() == State::none) return 0;
  uint64_t digest = 0xcbf29ce484222325;  // FNV-1a, which no release of the C++ library changes
  for (const unsigned char letter : variable(kJob)) digest = (digest ^ letter) * 0x100000001b3;
  return digest | 1;
}

void name_threads() {
  if (state() != State::open) return;
  const std::lock_guard lock(decision().mutex);
  remove_inherited();
  cw_add_variable(kThreadNames, "1");
}

void try_variables(int release) {
  Decision& self = decision();
  const std::lock_guard lock(self.mutex);
  remove_inherited();
  load_files(release);
  // Many scripts say 0, which is NCCL's default and so no choice. A job of `--gpu` may have passed ours on.
  if (is_our_ib_disable() || variable(kIbDisable) == "0") {
    self.own_ib_disable = is_our_ib_disable() ? "" : "0";
    unsetenv(kIbDisable);
  }
  std::string offered = variable(kOffer);
  for (char *rest = offered.data(), *value; (value = strsep(&rest, ","));) {
    const char* name = strsep(&value, "=");
    if (value) cw_add_variable(name, value);
  }
  if (is_our_ib_disable()) self.network_variables.push_back(kIbDisable);
  for (const char* name : {"NCCL_NET_PLUGIN", "NCCL_IBVERBS_LIB", "NCCL_GIN_TYPE"})
    if (!getenv(name)) self.network_variables.push_back(name);
}

std::string obstacle(int ranks) {
  for (const char* name : {"NCCL_NVLS_ENABLE", "NCCL_CUMEM_HOST_ENABLE"})
    if (strtol(variable(name).c_str(), nullptr, 0)) return "the job sets " + std::string(name) + "=" + variable(name);
  if (getenv("NCCL_COMM_ID")) return "the job sets NCCL_COMM_ID";
  if (variable("CUDA_VISIBLE_DEVICES").rfind("MIG-", 0) == 0) return "its GPU is partitioned (MIG)";
  if (cuda::driver_version() < kFirstWithCheckpoints) return "it has not loaded a driver of NVIDIA, 570 or newer";
  if (const auto unknown = unknown_imports(); !unknown.empty())
    return "it uses " + unknown.front() + ", which is unknown (see CWSNAP_NCCL_UNUSED)";
  // Ranks that the step has not started may come with a later communicator, when it is too late to decline.
  if (getenv(kPartial) && ranks < world_size())
    return "its step has only some of the job's nodes, and its first communicator only some of the ranks";
  return "";
}

bool accept() {
  Decision& self = decision();
  const std::lock_guard lock(self.mutex);
  if (self.state == State::open) self.state = State::accepted;
  return self.state == State::accepted;
}

bool decline(const std::string& why) {
  Decision& self = decision();
  const std::lock_guard lock(self.mutex);
  if (self.state == State::open) {
    const bool names_threads = getenv(kThreadNames);
    cw_remove_added("NCCL_");
    if (names_threads) cw_add_variable(kThreadNames, "1");  // by them, a take knows that it must refuse
    if (!self.own_ib_disable.empty()) setenv(kIbDisable, self.own_ib_disable.c_str(), 1);
    self.why = why;
    self.state = State::declined;
  }
  return self.state == State::accepted;
}

void note_network_variables() {
  Decision& self = decision();
  const std::lock_guard lock(self.mutex);
  for (const char* name : std::exchange(self.network_variables, {})) cw_note_added(name);
}

std::string why_declined() { return state() == State::declined ? decision().why : ""; }

}  // namespace cwsnap::network::offer
