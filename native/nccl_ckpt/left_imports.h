// Releases the GPU memory that NCCL still imports after its last communicator is gone. The driver can't restore a
// process that holds an import, and NCCL 2.26 to 2.32 leave two kinds:
//
//   the buffer of a neighbour whose NIC a rank has sent through (PXN)   proxy.cc, NVIDIA/nccl#1968
//   the import with which a communicator tests multi-node NVLink        mnnvl.cc
#pragma once

#include <string>

namespace cwsnap {

// Call it while the job's calls are held and all communicators that we know are destroyed. Does nothing unless it can
// prove that NCCL has no other. Returns why the driver failed, or nothing.
std::string release_left_imports();

}  // namespace cwsnap
