#include "imports.h"

#include <unistd.h>

#include <cerrno>

#include "../driver/sharing_table.h"
#include "../real.h"
#include "imports/exporter.h"
#include "imports/import_table.h"

namespace cwsnap::keep::imports {
namespace {

using links::Answer;
using links::PeerSocket;
using links::Verb;
using TableLock = std::unique_lock<std::mutex>;
using AllocationsByExporter = std::map<uint64_t, std::vector<uint64_t>>;

// A status must come quickly. While ranks destroy a communicator, an exporter may free just before its importer.
constexpr int64_t kCheckMs = 500;
// For NCCL's open calls and the exporters' answers. At a quiesce point neither has anything to wait for.
constexpr int64_t kBorrowMs = 10'000;
constexpr useconds_t kRetryUs = 2000;

std::string failure_of(const char* function, vmm::CuResult error) {
  return std::string(function) + " failed with error " + std::to_string(error) + " for an import of NCCL";
}

std::string exporters_failure(Answer answer) {
  const std::string start = "NCCL has imported memory whose exporter ";
  switch (answer) {
    case links::kFreed:
      return start + "has freed it";
    case links::kNotResumed:
      return start + "has not resumed in time";
    case links::kSilent:
      return start + "does not answer";
    case links::kNoExporter:
      return start + "has ended, or is not of this tree and user";
    default:
      return start + "can't export it again: the driver's error " + std::to_string(answer);
  }
}

// Why NCCL shares something that is not in our table. Needs the mutex.
std::string not_followed(const ImportTable& table) {
  using sharing::count_of_nccls, sharing::Kind;
  if (count_of_nccls(Kind::multicast)) return "NCCL has a multicast object";
  if (count_of_nccls(Kind::ipc_imported) || count_of_nccls(Kind::ipc_exported))
    return "NCCL shares memory by legacy IPC, as with NCCL_CUMEM_ENABLE=0, which can't return to its address";
  // Each open call may have an import that only the sharing table counts.
  return count_of_nccls(Kind::imported) > table.imports.size() + table.open_calls ? table.why_not_followed : "";
}

// Needs the mutex.
AllocationsByExporter allocations_in(const ImportTable& table) {
  AllocationsByExporter allocations;
  for (const auto& [alias, one] : table.imports) allocations[one.ticket.exporter].push_back(one.ticket.allocation);
  return allocations;
}

// Stops at the first failure. The connections that it has made stay in `made`.
Answer ask_exporters(Verb verb, const AllocationsByExporter& allocations, RunningTimeout& patience,
                     std::map<uint64_t, PeerSocket>& made) {
  for (const auto& [exporter, numbers] : allocations) {
    PeerSocket& link = made[exporter];
    while (!(link = PeerSocket::connect_to(exporter))) {
      if (errno == ECONNREFUSED) return links::kNoExporter;
      if (patience.over()) return links::kSilent;
      usleep(kRetryUs);
    }
    for (size_t done = 0; done < numbers.size();) {
      links::PeerRequest request{verb, 0, {}};
      while (done < numbers.size() && request.count < request.kMostAllocations)
        request.allocations[request.count++] = numbers[done++];
      if (const Answer failed = links::ask(link, request, patience)) return failed;
    }
  }
  return 0;
}

std::string unmap_and_release(ImportTable& table) {
  for (auto& [address, mapping] : table.mappings) {
    if (!mapping.present) continue;
    cuda::use(table.imports.at(mapping.alias).context);
    if (const auto failed = vmm::unmap(address, mapping.size)) return failure_of("cuMemUnmap", failed);
    mapping.present = false;
  }
  for (auto& [alias, one] : table.imports) {
    if (!one.real) continue;
    cuda::use(one.context);
    if (const auto failed = vmm::release(*one.real)) return failure_of("cuMemRelease", failed);
    one.real.reset();
  }
  return "";
}

std::string import_again(ImportedMemory& one, const PeerSocket& lender, RunningTimeout& patience) {
  const links::PeerRequest request{Verb::fetch, 1, {one.ticket.allocation}};
  int fd = -1;
  while (const Answer failed = links::ask(lender, request, patience, &fd)) {
    if (failed != links::kNotResumed || patience.over()) return exporters_failure(failed);
    usleep(kRetryUs);
  }
  if (fd < 0) return "no descriptor was free for an import of NCCL";
  cuda::use(one.context);
  vmm::MemoryHandle real = 0;
  const auto failed = vmm::import_from(fd, &real);
  close(fd);
  if (failed) return failure_of("cuMemImportFromShareableHandle", failed);
  one.real = real;
  return "";
}

std::string import_and_map(ImportTable& table, RunningTimeout& patience) {
  for (auto& [alias, one] : table.imports) {
    if (one.real) continue;
    if (auto why = import_again(one, table.lenders[one.ticket.exporter], patience); !why.empty()) return why;
  }
  for (auto& [address, mapping] : table.mappings) {
    if (mapping.present) continue;
    const ImportedMemory& one = table.imports.at(mapping.alias);
    cuda::use(one.context);
    if (const auto failed = vmm::map(address, mapping.size, mapping.offset, *one.real, mapping.flags))
      return failure_of("cuMemMap", failed);
    mapping.present = true;
    for (const auto& [from, size, right] : mapping.access)
      if (const auto failed = vmm::set_access(from, size, right)) return failure_of("cuMemSetAccess", failed);
  }
  return "";
}

}  // namespace

std::string obstacle() {
  ImportTable& table = import_table();
  for (RunningTimeout patience(kCheckMs);; usleep(kRetryUs)) {
    TableLock lock(table.mutex);
    if (auto why = not_followed(table); !why.empty()) return why;
    if (table.closed || !table.lasting_obstacle.empty()) return table.lasting_obstacle;
    const AllocationsByExporter allocations = allocations_in(table);
    lock.unlock();
    std::map<uint64_t, PeerSocket> connections;
    const Answer failed = ask_exporters(Verb::check, allocations, patience, connections);
    // A slow exporter is no reason to destroy. `release` asks again, before it gives anything up.
    if (!failed || failed == links::kSilent) return "";
    lock.lock();
    if (patience.over() && allocations == allocations_in(table))
      return table.lasting_obstacle = exporters_failure(failed);
  }
}

std::string release() {
  ImportTable& table = import_table();
  RunningTimeout patience(kBorrowMs);
  TableLock lock(table.mutex);
  for (table.closed = true; table.open_calls; table.changed.wait_for(lock, RunningTimeout::kTick))
    if (patience.over()) return "NCCL is still importing or freeing a peer's memory";
  if (auto why = not_followed(table); !why.empty()) return why;
  const AllocationsByExporter allocations = allocations_in(table);
  lock.unlock();
  exporter::set_paused(true);
  if (const Answer failed = ask_exporters(Verb::borrow, allocations, patience, table.lenders))
    return exporters_failure(failed);
  return unmap_and_release(table);
}

std::string map_again(int64_t limit_ms) {
  ImportTable& table = import_table();
  RunningTimeout patience(limit_ms);
  exporter::set_paused(false);  // first, since ranks import from each other
  TableLock lock(table.mutex);
  const bool was_released = table.closed && !table.open_calls;
  lock.unlock();
  const std::string why = was_released ? import_and_map(table, patience) : "";
  table.lenders.clear();
  lock.lock();
  table.closed = false;
  table.changed.notify_all();
  lock.unlock();
  exporter::wait_for_borrowers(patience);
  return why;
}

void forget() {
  ImportTable& table = import_table();
  const TableLock lock(table.mutex);
  table.imports.clear();
  table.mappings.clear();
  table.lasting_obstacle.clear();
}

}  // namespace cwsnap::keep::imports
