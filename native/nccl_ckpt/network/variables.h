// NCCL's variables that choose a network: what the user has set, and what we set.
#pragma once

namespace cwsnap::network {

// Adds NCCL's configuration files to the environment, as NCCL is about to. Takes back what a parent process has chosen.
void load_variables(int release);

// Whether the job was started with `--gpu`, and its user has chosen no network. Needs `load_variables`.
bool left_to_us();

// Sets NCCL_NET_PLUGIN so that a child process does not take it for the user's choice.
void set_net_plugin(const char* name);

}  // namespace cwsnap::network
