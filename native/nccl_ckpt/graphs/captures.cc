// Follows each capture from its begin to its end. A take would invalidate an open capture, because it
// synchronizes the context. So an open capture makes the process busy, and none begins during a take.
//
// A frozen process holds a new capture as it holds a counted call, or captures that follow each other would keep
// it busy for ever. But a peer's open capture may wait for the held one, as a first ncclSend waits for its
// receiver, and no count shows that. So a search that goes on admits the held capture after a while. That
// while doubles each time, until it outlasts the captures of ranks that don't need each other.
#include <algorithm>

#include "../driver/hooks.h"
#include "../gate.h"
#include "table.h"

namespace cwsnap::graphs {
namespace {

using Clock = std::chrono::steady_clock;
using Captures = std::list<Capture>;

const auto kPerThread = reinterpret_cast<Stream>(2);  // CU_STREAM_PER_THREAD

template <typename... Arguments>
CuResult ask_driver(const char* name, Arguments... arguments) {
  static std::atomic<void*> function;  // each caller has other arguments, and so its own
  if (!function) function = driver::function(name);
  return function ? reinterpret_cast<Driver<Arguments...>>(function.load())(arguments...) : kNotSupported;
}

void close_capture(Process& self, Captures::iterator capture) {
  table().captures.erase(capture);
  --table().capture_count;
  self.changed.notify_all();
}

template <typename Begin>
CuResult open_capture(Stream stream, Graph given, Begin begin) {
  Process& self = process();
  Table& known = table();
  Lock lock(self.mutex);
  const auto capture =
      known.captures.insert(known.captures.begin(), {explicit_stream(stream), this_thread(), Clock::now()});
  ++known.capture_count;
  self.changed.wait(lock, [&] { return capture->open || may_pass(self, Call::counted); });
  capture->open = true;
  if (self.state == State::running) known.hold = kFirstHold;

  lock.unlock();
  const CuResult failed = begin();
  const Graph graph = failed || given ? given : capture_of(capture->stream).graph;
  lock.lock();
  if (failed) {
    close_capture(self, capture);
    return failed;
  }
  capture->begun = true;
  capture->makes_graph = !given;
  capture->graph = graph;
  if (graph && !given) start_graph(graph, {});
  return 0;
}

// Returns the capture that began on this stream, if we have seen one. No other thread gets it until `goes_on`.
std::optional<Captures::iterator> claim_end(Stream stream) {
  if (!table().capture_count) return {};
  const Lock lock(process().mutex);
  Captures& captures = table().captures;
  const auto capture = std::find_if(captures.begin(), captures.end(), [&](const Capture& one) {
    return one.begun && one.stream == stream && (stream != kPerThread || one.thread == this_thread());
  });
  if (capture == captures.end()) return {};
  capture->begun = false;
  return capture;
}

void goes_on(Captures::iterator capture) {
  const Lock lock(process().mutex);
  capture->begun = true;
}

// `result` is the graph that the capture has given to the job, if any.
void finish_capture(Captures::iterator capture, bool succeeded, Graph result) {
  Lock lock(process().mutex);
  if (capture->makes_graph && !(result && result == capture->graph)) {
    const Calls calls = remove(capture->graph).value_or(Calls());
    if (result) start_graph(result, calls);
  } else if (!succeeded) {
    // The driver does not say what is left of the job's graph.
    refuse(lock, remove(capture->graph).value_or(Calls()), kEdited);
  }
  close_capture(process(), capture);
}

}  // namespace

// The legacy stream can't capture, and can't be used while this thread's default stream does. So wherever a
// capture matters, the null stream means the thread's, whichever variant of a function the job has called.
Stream explicit_stream(Stream stream) { return stream ? stream : kPerThread; }

StreamCapture capture_of(Stream stream) {
  int status = 0;
  uint64_t id = 0;
  Graph graph = nullptr;
  const Data unused = nullptr;
  if (ask_driver("cuStreamGetCaptureInfo_v3", stream, &status, &id, &graph, unused, unused, unused) &&
      ask_driver("cuStreamGetCaptureInfo_v2", stream, &status, &id, &graph, unused, unused) &&
      ask_driver("cuStreamIsCapturing", stream, &status))
    return {};
  if (status == StreamCapture::active) return {StreamCapture::active, graph};
  return {status ? StreamCapture::invalidated : StreamCapture::none};
}

const char* why_uncountable(Graph graph) {
  const Captures& captures = table().captures;
  const auto fills_it = [&](const Capture& one) { return graph && one.graph == graph; };
  if (std::none_of(captures.begin(), captures.end(), fills_it)) return kUnseen;
  return table().graphs.count(graph) ? nullptr : kNested;
}

uint64_t& captured_counter(const StreamCapture& capture, CommRank& comm, uint64_t& counter) {
  static uint64_t ignored;
  if (capture.status == StreamCapture::invalidated) return ignored;  // it yields no graph
  table().captured_ranks.insert(&comm);
  table().any_calls = true;
  if (const char* why = why_uncountable(capture.graph)) {
    comm.refusals[why] = 1;
    return ignored;
  }
  return table().graphs[capture.graph].try_emplace(&counter, Repeats{&comm, 0}).first->second.times;
}

bool has_open_capture() {
  const Captures& captures = table().captures;
  return std::any_of(captures.begin(), captures.end(), [](const Capture& one) { return one.open; });
}

bool this_thread_captures() {
  const Captures& captures = table().captures;
  return std::any_of(captures.begin(), captures.end(),
                     [](const Capture& one) { return one.open && one.thread == this_thread(); });
}

void admit_held_captures(Process& self) {
  Table& known = table();
  const auto latest = Clock::now() - known.hold;
  bool admitted = false;
  for (Capture& capture : known.captures)
    if (!capture.open && capture.asked <= latest) admitted = capture.open = true;
  if (!admitted) return;
  known.hold *= 2;
  self.changed.notify_all();
}

CuResult begin_capture_v1(Driver<Stream> real, Stream stream) {
  return open_capture(stream, nullptr, [&] { return real(stream); });
}

CuResult begin_capture(Driver<Stream, int> real, Stream stream, int mode) {
  return open_capture(stream, nullptr, [&] { return real(stream, mode); });
}

CuResult begin_capture_to(Driver<Stream, Graph, Data, Data, size_t, int> real, Stream stream, Graph graph,
                          Data dependencies, Data edges, size_t count, int mode) {
  return open_capture(stream, graph, [&] { return real(stream, graph, dependencies, edges, count, mode); });
}

CuResult begin_recapture(Driver<Stream, int, Graph, Data, Data> real, Stream stream, int mode, Graph graph,
                         Data callback, Data argument) {
  const CuResult failed =
      open_capture(stream, graph, [&] { return real(stream, mode, graph, callback, argument); });
  if (failed) return failed;
  // The job now makes the graph's calls again. Its callback may keep a node's old arguments, though.
  Lock lock(process().mutex);
  const auto found = table().graphs.find(graph);
  if (found == table().graphs.end()) {
    refuse_all(lock, kEdited);
    return 0;
  }
  for (auto& [counter, repeats] : found->second) repeats.times = 0;
  if (callback) refuse(lock, found->second, kEdited);
  return 0;
}

CuResult end_capture(Driver<Stream, Graph*> real, Stream stream, Graph* made) {
  const auto capture = claim_end(explicit_stream(stream));
  const CuResult failed = real(stream, made);
  if (!capture) return failed;
  // Most errors end the capture too, but not a call from the wrong thread.
  if (failed && capture_of(explicit_stream(stream)).status != StreamCapture::none)
    goes_on(*capture);
  else
    finish_capture(*capture, !failed, !failed && made ? *made : nullptr);
  return failed;
}

// Nobody can end a capture whose stream is gone, and it must not keep the process busy.
CuResult destroy_stream(Driver<Stream> real, Stream stream) {
  const auto capture = claim_end(stream);
  const CuResult failed = real(stream);
  if (capture && failed) goes_on(*capture);
  if (capture && !failed) finish_capture(*capture, false, nullptr);
  return failed;
}

}  // namespace cwsnap::graphs
