#include "exporter.h"

#include <poll.h>
#include <unistd.h>

#include <cerrno>
#include <condition_variable>
#include <list>
#include <map>
#include <mutex>
#include <optional>
#include <vector>

#include "../../control.h"
#include "../../real.h"
#include "links.h"
#include "per_process.h"
#include "tickets.h"

namespace cwsnap::keep::exporter {
namespace {

using links::Answer;
using links::PeerSocket;

struct ExportedMemory {
  sharing::MappedAllocation allocation;
  Context context;
};

struct ExportTable {
  std::mutex mutex;
  std::condition_variable changed;
  const uint64_t name = random_number() & tickets::kLargestNumber;
  bool serves = false;
  PeerSocket listener;
  std::map<uint64_t, ExportedMemory> exports;  // by the allocation's number
  size_t next_sweep = 0;                       // at this size
  bool paused = false;
  int borrowers = 0;
};

struct Loan {
  vmm::MemoryHandle handle;
  Context context;
};

struct Importer {
  PeerSocket link;
  std::map<uint64_t, Loan> loans{};
};

// Returns nothing if the job has freed the memory.
std::optional<ExportedMemory> find_export(ExportTable& self, uint64_t number) {
  const std::lock_guard lock(self.mutex);
  const auto found = self.exports.find(number);
  if (found == self.exports.end() || !sharing::is_mapped(found->second.allocation)) return {};
  return found->second;
}

void count_borrowers(ExportTable& self, int more) {
  const std::lock_guard lock(self.mutex);
  self.borrowers += more;
  self.changed.notify_all();
}

// By its address, since the job may have released the handle that NCCL exported.
Answer lend(ExportTable& self, Importer& importer, uint64_t number) {
  if (importer.loans.count(number)) return 0;
  const auto memory = find_export(self, number);
  if (!memory) return links::kFreed;
  cuda::use(memory->context);
  vmm::MemoryHandle handle = 0;
  if (const Answer failed = vmm::retain(memory->allocation.address, &handle)) return failed;
  if (!sharing::is_mapped(memory->allocation)) {  // the handle may be of newer memory at that address
    vmm::release(handle);
    return links::kFreed;
  }
  if (importer.loans.empty()) count_borrowers(self, 1);
  importer.loans[number] = {handle, memory->context};
  return 0;
}

Answer export_loan(ExportTable& self, const Importer& importer, uint64_t number, int* descriptor) {
  const auto loan = importer.loans.find(number);
  if (loan == importer.loans.end()) return links::kFreed;
  if (const std::lock_guard lock(self.mutex); self.paused) return links::kNotResumed;
  cuda::use(loan->second.context);
  return vmm::export_again(loan->second.handle, descriptor);
}

// Returns whether the connection goes on.
bool serve_request(ExportTable& self, Importer& importer) {
  links::PeerRequest request;
  if (!links::receive(importer.link, request)) return false;
  if (request.verb == links::Verb::fetch) {
    int descriptor = -1;
    const Answer failed = export_loan(self, importer, request.allocations[0], &descriptor);
    const bool sent = links::answer(importer.link, failed, failed ? -1 : descriptor);
    if (!failed) close(descriptor);
    return sent;
  }
  const bool borrows = request.verb == links::Verb::borrow;
  if (!borrows && request.verb != links::Verb::check) return false;
  Answer failed = 0;
  for (uint32_t i = 0; i < request.count && !failed; ++i) {
    if (borrows)
      failed = lend(self, importer, request.allocations[i]);
    else if (!find_export(self, request.allocations[i]))
      failed = links::kFreed;
  }
  return links::answer(importer.link, failed, -1);
}

void end_loans(ExportTable& self, const Importer& importer) {
  for (const auto& [number, loan] : importer.loans) {
    cuda::use(loan.context);
    vmm::release(loan.handle);
  }
  if (!importer.loans.empty()) count_borrowers(self, -1);
}

void serve_importers(ExportTable& self) {
  for (std::list<Importer> importers;;) {
    std::vector<pollfd> watched;
    for (const Importer& importer : importers) watched.push_back({importer.link.fd(), POLLIN, 0});
    watched.push_back({self.listener.fd(), POLLIN, 0});
    if (poll(watched.data(), watched.size(), -1) <= 0) continue;
    auto state = watched.begin();
    for (auto importer = importers.begin(); importer != importers.end(); ++state) {
      if (!state->revents || serve_request(self, *importer)) {
        ++importer;
        continue;
      }
      end_loans(self, *importer);
      importer = importers.erase(importer);
    }
    if (!watched.back().revents) continue;
    if (PeerSocket link = self.listener.accept_peer())
      importers.push_back({std::move(link)});
    else if (errno != EPERM)
      usleep(20'000);  // no descriptor is free: don't spin
  }
}

// Needs the mutex.
bool start_serving(ExportTable& self) {
  if (self.serves) return true;
  self.listener = PeerSocket::listen_as(self.name);
  self.serves = self.listener && spawn([&self] { serve_importers(self); });
  if (!self.serves) self.listener = {};
  return self.serves;
}

// Needs the mutex.
void forget_freed(ExportTable& self) {
  if (self.exports.size() < self.next_sweep) return;
  for (auto one = self.exports.begin(); one != self.exports.end();)
    one = sharing::is_mapped(one->second.allocation) ? std::next(one) : self.exports.erase(one);
  self.next_sweep = 2 * self.exports.size() + 1;
}

}  // namespace

void note_export(vmm::MemoryHandle handle, int fd) {
  // NCCL exports a multicast object before it maps it. Nobody has shown that shared host memory comes back.
  const auto allocation = sharing::mapped_allocation(handle);
  if (!allocation || !vmm::is_on_gpu(handle)) return;
  const Context context = cuda::current();
  ExportTable& self = per_process<ExportTable>();
  const std::lock_guard lock(self.mutex);
  if (!start_serving(self)) return;
  forget_freed(self);
  self.exports[allocation->number] = {*allocation, context};
  tickets::attach(fd, {self.name, allocation->number});
}

void set_paused(bool paused) {
  ExportTable& self = per_process<ExportTable>();
  const std::lock_guard lock(self.mutex);
  self.paused = paused;
}

void wait_for_borrowers(RunningTimeout& patience) {
  ExportTable& self = per_process<ExportTable>();
  std::unique_lock lock(self.mutex);
  while (self.borrowers && !patience.over()) self.changed.wait_for(lock, RunningTimeout::kTick);
}

}  // namespace cwsnap::keep::exporter
