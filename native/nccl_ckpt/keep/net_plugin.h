// Commands our net plugin from within the process, so that a rank can reopen its connections when its lease runs out.
#pragma once

#include <string>

namespace cwsnap::keep::net_plugin {

// Carries out a line of the plugin's control socket, if NCCL has loaded the plugin. Returns why it failed, or nothing.
std::string command(const std::string& line);

// Why a loaded net plugin could not close and reopen its connections, or nothing.
std::string obstacle();

}  // namespace cwsnap::keep::net_plugin
