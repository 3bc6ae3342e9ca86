// Threads that open communicators and report collectives until stdin ends. Compiled with the profiler's sources.
#include <atomic>
#include <cstdio>
#include <thread>

static void one_communicator() {
  const auto& table = ncclProfiler_v6;
  static int wanted;
  void* context = nullptr;
  if (table.init(&context, 1, &wanted, "", 1, 2, 0, nullptr)) std::abort();
  for (uint64_t clock = 0; clock < 5000;) {
    cwsnap::abi::Event<uint64_t> collective{}, channel{};
    collective.type = cwsnap::abi::kCollectiveEvent;
    collective.collective.function = "AllReduce";
    table.start(context, &channel.parent, &collective);
    table.stop(channel.parent);
    channel.type = cwsnap::abi::kChannelEvent;
    channel.channel.began_ns = clock++;
    void* work = nullptr;
    table.start(context, &work, &channel);
    table.record(work, cwsnap::abi::kChannelEnded, &clock);
    table.stop(work);
  }
  table.finalize(context);
}

int main() {
  std::atomic<bool> done{false};
  const auto work = [&] {
    while (!done) one_communicator();
  };
  std::thread first(work), second(work);
  std::getchar();
  done = true;
  first.join();
  second.join();
}
