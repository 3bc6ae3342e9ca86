// What NCCL's kernels do, on the CPU: collectives over a ring, sends and receives, and stamps for the profiler.
//
// Not done: trees, PAT, LL128, registered buffers and groups of broadcasts. An average is a sum, and
// only integers, float and double are reduced right.
#include <time.h>

#include <cstdio>
#include <list>
#include <string>
#include <variant>

#include "pipe.h"

namespace {

using namespace layout;

[[noreturn]] void unsupported(const char* what) {
  fprintf(stderr, "stand-in for CUDA: misuse: its kernel can't do %s\n", what);
  abort();
}

// In the order of NCCL's table of functions.
enum Kind { kAllGather, kBroadcast, kAllGatherV, kAllReduce, kReduce, kReduceScatter };
constexpr const char* kKindNames[] = {"AllGather", "Broadcast", "AllGatherV", "AllReduce", "Reduce", "ReduceScatter"};
enum Operation { kSum, kProduct, kExtreme };

struct Function {
  int kind, operation, type, protocol;
};

// device_code.cc makes a function's number its row in that table: by kind, operation, type, algorithm, protocol.
Function function_in(int row) {
  constexpr int kAlgorithms[] = {4, 1, 1, 6, 1, 4};
  --row;  // that of sends and receives
  for (int kind = kAllGather; kind <= kReduceScatter; ++kind) {
    const int variants = kAlgorithms[kind] * kProtocols;
    const int rows = (kind >= kAllReduce ? kOperations * kTypes : 1) * variants;
    if (row < rows) {
      const int ring = kind == kAllReduce ? 1 : 0;
      if (row % variants / kProtocols != ring || row % kProtocols == kLL128) break;
      return {kind, row / variants / kTypes, row / variants % kTypes, row % kProtocols};
    }
    row -= rows;
  }
  unsupported("this algorithm or protocol: the job needs the VARIABLES of tests/support/real_nccl");
}

template <typename T>
Pipe::Reduction reduction_of(int operation, bool largest) {
  return [=](char* into, const char* other, ptrdiff_t bytes) {
    for (ptrdiff_t i = 0; i < bytes; i += sizeof(T)) {
      T a, b;
      memcpy(&a, into + i, sizeof a);
      memcpy(&b, other + i, sizeof b);
      if (operation == kExtreme) a = largest ? std::max(a, b) : std::min(a, b);
      else a = operation == kProduct ? a * b : a + b;
      memcpy(into + i, &a, sizeof a);
    }
  };
}

Pipe::Reduction reduction_for(const Function& function, const Collective& work) {
  const auto bytes = kTypeBytes[function.type];
  const auto of = function.type == kFloat32   ? reduction_of<float>
                  : function.type == kFloat64 ? reduction_of<double>
                  : bytes == 8                ? reduction_of<uint64_t>
                  : bytes == 4                ? reduction_of<uint32_t>
                  : bytes == 2                ? reduction_of<uint16_t>
                                              : reduction_of<uint8_t>;
  return of(function.operation, work.argument & 1);
}

ptrdiff_t total_bytes(const Function& function, const Collective& work) {
  const int in_the_middle = work.last_channel - work.first_channel - 1;
  return (work.count[0] + in_the_middle * work.count[1] + work.count[2]) * kTypeBytes[function.type];
}

// One channel's share of a collective.
Pipe ring_pipe(Communicator& comm, int number, const Function& function, const Collective& work) {
  const Channel& channel = comm.channels[number];
  const bool ll = function.protocol == kLL, rooted = function.kind == kBroadcast || function.kind == kReduce;
  const ptrdiff_t element = kTypeBytes[function.type], ranks = comm.ranks, total = total_bytes(function, work);
  Pipe pipe(&channel.peers[channel.previous]->from[Peer::kForCollectives],
            &channel.peers[channel.next]->to[Peer::kForCollectives], ll, comm.buffer_bytes[function.protocol] / kSlots,
            ll || rooted ? 1 : 2, element, reduction_for(function, work));

  const int earlier = number - work.first_channel, entry = !earlier ? 0 : number == work.last_channel ? 2 : 1;
  const ptrdiff_t begin = (earlier ? work.count[0] + (earlier - 1) * work.count[1] : 0) * element;
  const ptrdiff_t end = begin + work.count[entry] * element;
  ptrdiff_t chunk = (work.chunk_grains >> 21 * entry & 0x1fffff) * (ll ? 16 : 512);
  // Receives unless it is the first hop, and sends unless it is the last.
  const auto hop = [&](bool first, bool last, const char* input, char* output, ptrdiff_t at) {
    pipe.add_chunk({!first, input ? input + at : nullptr, output ? output + at : nullptr, !last,
                    std::min(chunk, end - at)});
  };
  const bool root = channel.ring[0] == work.root;
  for (ptrdiff_t at = begin; at < end; at += function.kind == kAllReduce ? ranks * chunk : chunk) {
    switch (function.kind) {
      case kAllReduce:  // a chunk for each rank goes round to be reduced, and again to be stored
        if (end - at < ranks * chunk) chunk = round_up(divide_up((end - at) / element, ranks) * element, 16);
        for (int i = 1; i < 2 * ranks; ++i)
          hop(i == 1, i == 2 * ranks - 1, i <= ranks ? work.input : nullptr, i >= ranks ? work.output : nullptr,
              at + (channel.position + 2 * ranks - i) % ranks * chunk);
        break;
      case kAllGather:
        for (int i = 0; i < ranks; ++i)
          hop(i == 0, i == ranks - 1, i ? nullptr : work.input,
              work.output + channel.ring[(ranks - i) % ranks] * total, at);
        break;
      case kReduceScatter:
        for (int i = 1; i <= ranks; ++i)
          hop(i == 1, i == ranks, work.input + channel.ring[ranks - i] * total, i == ranks ? work.output : nullptr, at);
        break;
      case kBroadcast:
        hop(root, channel.next == work.root, root ? work.input : nullptr, work.output, at);
        break;
      case kReduce:
        hop(channel.previous == work.root, root, work.input, root ? work.output : nullptr, at);
        break;
      default:
        unsupported("a group of broadcasts");
    }
  }
  return pipe;
}

int part_on(int channel, const Transfer& work) { return (channel - work.first_channel) & (work.channels - 1); }

// One channel's share of a send or receive. Nothing if it has none, or the rank is its own peer.
std::optional<Pipe> transfer_pipe(Communicator& comm, int number, const Transfer& work, int direction) {
  const int part = part_on(number, work);
  if (part >= work.parts[direction]) return {};
  const bool receives = direction == Transfer::kReceive, ll = work.ll >> direction & 1;
  const ptrdiff_t all = work.bytes[direction], each = round_up(divide_up(all, work.parts[direction]), 4096);
  const ptrdiff_t begin = std::min(part * each, all), end = std::min(begin + each, all);
  char* const address = work.address[direction];
  if (work.peer[direction] == comm.rank) {
    if (receives) memmove(address + begin, work.address[Transfer::kSend] + begin, end - begin);
    return {};
  }
  Peer& peer = *comm.channels[number].peers[work.peer[direction]];
  Pipe pipe(receives ? &peer.from[Peer::kForTransfers] : nullptr, receives ? nullptr : &peer.to[Peer::kForTransfers],
            ll, ll ? comm.buffer_bytes[kLL] / kSlots : comm.transfer_step_bytes);
  const int exponent = work.chunk[direction] >> 3, mantissa = work.chunk[direction] & 7;
  const ptrdiff_t chunk = exponent ? ptrdiff_t{8 + mantissa} << (exponent - 1) : mantissa;
  for (ptrdiff_t at = begin; at < end || at == begin; at += chunk)
    pipe.add_chunk({receives, receives ? nullptr : address + at, receives ? address + at : nullptr, !receives,
                    std::min(chunk, end - at)});
  return pipe;
}

struct Work {
  unsigned function;
  std::variant<Transfer, Collective> what;
};

// Once for all its channels. Empty transfers are left out: libcwnccl.so connects peers with them.
void trace(int channel, const Work& work) {
  static const char* const folder = getenv("FAKE_NCCL_TRACE");
  static std::atomic<long> calls{0};
  const auto line = [](const char* name, ptrdiff_t bytes) {
    FILE* const file = fopen((folder + std::string("/") + getenv("RANK")).c_str(), "ae");
    fprintf(file, "%ld nccl%s %td\n", ++calls, name, bytes);
    fclose(file);
  };
  if (!folder) return;
  if (const auto* transfer = std::get_if<Transfer>(&work.what)) {
    for (const int direction : {Transfer::kSend, Transfer::kReceive})
      if (transfer->bytes[direction] && !part_on(channel, *transfer))
        line(direction == Transfer::kSend ? "Send" : "Recv", transfer->bytes[direction]);
  } else if (const auto& collective = std::get<Collective>(work.what); channel == collective.first_channel) {
    const Function function = function_in(work.function);
    line(kKindNames[function.kind], total_bytes(function, collective));
  }
}

// A kernel's thread block: it works off one channel's batches.
class Block {
 public:
  // Copies the works. The communicator is read only when the block runs: earlier tasks may still fill it.
  Block(const Arguments& arguments, int channel, const Batch* batch) : comm_(*arguments.comm), channel_(channel) {
    for (bool joined = false;; joined = batch->next_belongs_to_it, batch += batch->next) {
      if (!joined) batches_.emplace_back();
      if (batch->kind > Batch::kCollectives) unsupported("registered buffers or a group of broadcasts");
      for (int i = 0; i < 64; ++i) {
        if (!(batch->works >> i & 1)) continue;
        Work& work = batches_.back().emplace_back(Work{batch->function, {}});
        if (batch->kind == Batch::kCollectives) work.what = Collective{};
        std::visit([&](auto& what) { read(arguments, batch->offset + i * sizeof what, what); }, work.what);
        trace(channel, work);
      }
      if (!batch->next) break;
    }
  }

  gpu::Progress advance() {
    if (*comm_.aborted) return gpu::Progress::kDone;
    bool moved = !running_;
    if (!running_) begin_batch();
    const bool in_turn = std::holds_alternative<Collective>(batches_.front().front().what);
    for (auto pipe = pipes_.begin(); pipe != pipes_.end();) {
      const gpu::Progress progress = pipe->advance();
      moved |= progress != gpu::Progress::kNone;
      if (progress == gpu::Progress::kDone) pipe = pipes_.erase(pipe);
      else pipe = in_turn ? pipes_.end() : std::next(pipe);
    }
    if (pipes_.empty()) end_batch();
    return batches_.empty() ? gpu::Progress::kDone : moved ? gpu::Progress::kSome : gpu::Progress::kNone;
  }

 private:
  template <typename T>
  static void read(const Arguments& arguments, uint32_t offset, T& work) {
    const char* const base = arguments.in_fifo ? arguments.fifo : reinterpret_cast<const char*>(&arguments);
    const uint32_t mask = arguments.in_fifo ? arguments.fifo_mask : UINT32_MAX;
    for (uint32_t i = 0; i < sizeof work; ++i) reinterpret_cast<char*>(&work)[i] = base[(offset + i) & mask];
    if (work.registered) unsupported("registered buffers");
  }

  void begin_batch() {
    running_ = true;
    stamp(*comm_.began);
    for (const Work& work : batches_.front()) {
      if (const auto* collective = std::get_if<Collective>(&work.what)) {
        pipes_.push_back(ring_pipe(comm_, channel_, function_in(work.function), *collective));
        continue;
      }
      for (const int direction : {Transfer::kSend, Transfer::kReceive})
        if (auto pipe = transfer_pipe(comm_, channel_, std::get<Transfer>(work.what), direction))
          pipes_.push_back(*pipe);
    }
  }

  void end_batch() {
    stamp(*comm_.ended);
    comm_.channels[channel_].works_done += batches_.front().size();
    batches_.pop_front();
    running_ = false;
  }

  // As in NCCL's kernel, every work counts, a send to oneself too. NCCL's host code does not count that one.
  void stamp(Stamps& stamps) const {
    timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    uint64_t number = comm_.channels[channel_].works_done;
    for (const Work& work : batches_.front()) {
      Stamp& stamp = stamps[channel_][++number % kStamps];
      if (!std::visit([](const auto& what) -> bool { return what.profiled; }, work.what)) continue;
      stamp.ns = now.tv_sec * uint64_t{1'000'000'000} + now.tv_nsec;
      publish(stamp.work, number);
    }
  }

  Communicator& comm_;
  const int channel_;
  std::deque<std::vector<Work>> batches_;
  std::list<Pipe> pipes_;  // of the first batch
  bool running_ = false;
};

}  // namespace

gpu::Task gpu::nccl_kernel(const void* buffer) {
  const auto& arguments = *static_cast<const Arguments*>(buffer);
  const auto* batch = reinterpret_cast<const Batch*>(&arguments + 1);
  const auto blocks = std::make_shared<std::list<Block>>();
  for (int channel = 0; channel < kChannels; ++channel)
    if (arguments.channels >> channel & 1) blocks->emplace_back(arguments, channel, batch++);
  return [blocks] {
    bool moved = false;
    blocks->remove_if([&](Block& block) {
      const Progress progress = block.advance();
      moved |= progress != Progress::kNone;
      return progress == Progress::kDone;
    });
    return blocks->empty() ? Progress::kDone : moved ? Progress::kSome : Progress::kNone;
  };
}
