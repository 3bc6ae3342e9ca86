// Remembers the memory that NCCL has exported, and exports it again for importers that resume.
//
// An importer *borrows* its allocations before it releases them, over a connection that lasts through the take. So
// the memory stays even if the job frees it meanwhile, and each end notices at once if the other dies. The socket
// and its thread begin with the first export.
//
// The socket is the abstract `cwsnap-exports-NAME`. The connection is in the snapshot, so a restore looks up no name.
// Each end checks by the kernel's credentials that the other has its user and is visible in its pid namespace. A
// forked child closes these sockets.
#pragma once

#include "../../threads.h"
#include "vmm.h"

namespace cwsnap::keep::exporter {

// Gives the descriptor a ticket, if we could export this memory again.
void note_export(vmm::MemoryHandle, int fd);

// While paused, we make no descriptor: the driver may lock this process at any moment.
void set_paused(bool);

// Waits until no importer needs us any more, or the time is over. The job may exit as soon as it runs again.
void wait_for_borrowers(RunningTimeout&);

}  // namespace cwsnap::keep::exporter
