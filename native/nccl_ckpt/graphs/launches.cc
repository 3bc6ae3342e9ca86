// A launch of a graph with NCCL calls passes the gate as a group of those calls would.
#include "../gate.h"
#include "table.h"

namespace cwsnap::graphs {
namespace {

bool is_captured(Stream stream) {
  return (stream || table().capture_count) && cuda::capturing(explicit_stream(stream));
}

// Nothing runs now: the calls become part of the capture's graph.
CuResult launch_into_capture(Driver<Executable, Stream> real, Executable executable, Stream stream,
                             const Calls& calls) {
  if (const CuResult failed = real(executable, stream)) return failed;
  const Graph graph = capture_of(explicit_stream(stream)).graph;
  Lock lock(process().mutex);
  if (const char* why = why_uncountable(graph))
    refuse(lock, calls, why);
  else
    add_calls(lock, graph, calls);
  return 0;
}

}  // namespace

CuResult launch(Driver<Executable, Stream> real, Executable executable, Stream stream) {
  if (!table().any_calls) return real(executable, stream);
  Instance instance = table().find(executable);
  if (!instance) {
    Lock lock(process().mutex);
    instance = instance_of(lock, executable);
  }
  const Calls& calls = instance->calls;
  if (calls.empty()) return real(executable, stream);
  if (is_captured(stream)) return launch_into_capture(real, executable, stream, calls);

  Call call(nullptr, Call::counted);
  // NCCL's kernels would use buffers and connections that a failed take has not given back.
  for (const CommRank* comm : instance->ranks)
    if (comm->lost || !comm->real.get()) return kIllegalState;
  // Before the launch, which may block until the peers have followed.
  for (const auto& [counter, times] : instance->raises) *counter += times;
  if (call.self.state == State::frozen) call.self.changed.notify_all();
  const CuResult failed = call.run([&] { return real(executable, stream); });
  if (failed)
    for (const auto& [counter, times] : instance->raises) *counter -= times;
  return failed;
}

}  // namespace cwsnap::graphs
