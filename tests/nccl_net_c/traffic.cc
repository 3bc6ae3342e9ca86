// Sends messages through a net plugin and checks every byte, from one process or from two.
//
//   traffic PLUGIN both|send|receive FOLDER [name=value]…
//
// PLUGIN: a path, or "self" for one that is linked in. FOLDER is where the two ends meet. `Options` has the
// names; give both ends the same, but for `device`. Prints JSON: messages, bytes, seconds, processor seconds,
// and each time without a completion that was longer than 20 ms: when it ended, in seconds of CLOCK_MONOTONIC,
// and how long it was.
//
// The first bad byte ends the program with 1 and "wrong: …" (it is in a message) or "late: …" (it is in a
// buffer that the plugin had given back).
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdarg>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <map>
#include <random>
#include <string>
#include <thread>
#include <vector>

#include "abi.h"

using namespace cwsnap::abi;
using Clock = std::chrono::steady_clock;

namespace {

struct Options {
  long seed = 1;           // the messages follow from it
  long messages = 1000;    // of each connection; 0: until the board says stop
  long size = 0;           // of every message; 0: mixed, some empty, some in groups and sent out of order
  long largest = 4 << 20;  // of mixed messages, roughly
  long rate = 0;           // most messages in a second; 0: no limit
  long depth = 8;          // groups that the sender has under way
  long feed = 0;           // messages that the sender may begin for each byte on its standard input; 0: all
  long connections = 1;    // each with its own threads
  long device = 0;         // of the first connection
  long devices = 1;        // further connections take turns on so many
  long check = 1;          // 0: look at no byte
  long rest = 1;           // groups for which a receiver's buffer lies unused: late bytes are seen so long
  long linger = 0;         // milliseconds that the receiver waits for late bytes at the end
  long ll = 0;             // 1: use data as soon as flags in it say so, as NCCL's protocol LL does
  long gpu = 0;            // 1: register the buffers as a GPU's, and flush after each receive
  long faults = 0;         // so many times, spread evenly, one of our own TCP connections is shut down
  long wait = 120;         // seconds, for anything
  long pause = 250;        // microseconds between two looks
  long log = 0;            // 1: print all that the plugin logs, with the time
} options;

#define OPTION(name) {#name, &options.name}
const std::map<std::string, long*> kOptions{
    OPTION(seed), OPTION(messages),    OPTION(size),   OPTION(largest), OPTION(rate),  OPTION(depth),
    OPTION(feed), OPTION(connections), OPTION(device), OPTION(devices), OPTION(check), OPTION(rest),
    OPTION(ll),   OPTION(linger),      OPTION(gpu),    OPTION(faults),  OPTION(wait),  OPTION(pause),
    OPTION(log)};

constexpr int kMostConnections = 255;

// With messages=0 this is the file FOLDER/board, through which a test watches the traffic and ends it.
struct Board {
  std::atomic<long> stop;
  std::atomic<long> received[kMostConnections];  // messages
  std::atomic<long> groups[kMostConnections];    // at which the two ends stop; 0: not yet known
} private_board, *board = &private_board;

const Net12* net;
std::string folder;

[[noreturn]] void fail(const std::string& why) {
  std::fprintf(stderr, "traffic: %s\n", why.c_str());
  std::fflush(stderr);
  _exit(1);
}

double seconds_since(Clock::time_point begin) {
  return std::chrono::duration<double>(Clock::now() - begin).count();
}

void must(int result, const char* what) {
  if (result) fail(std::string(what) + " returned " + std::to_string(result));
}

double monotonic() { return seconds_since({}); }

void print_log(int, unsigned long, const char*, int, const char* format, ...) {
  char text[1024];
  va_list values;
  va_start(values, format);
  std::vsnprintf(text, sizeof text, format, values);
  va_end(values);
  std::fprintf(stderr, "%.4f %s\n", monotonic(), text);
}

template <typename Ask>
void until(const char* what, Ask ask) {
  // Who has one message under way asks as NCCL's progress thread does, without a pause. Others leave the
  // processors to the plugin, which shares them with us.
  const auto begin = Clock::now();
  while (!ask()) {
    if (seconds_since(begin) > options.wait) fail(std::string("timeout: ") + what);
    if (options.depth == 1)
      std::this_thread::yield();
    else
      std::this_thread::sleep_for(std::chrono::microseconds(options.pause));
  }
}

struct Group {
  long first;  // number of its first message
  std::vector<size_t> sizes;
  std::vector<int> order;  // in which they are sent
};

Group plan(int connection, long number, long first) {
  if (const size_t fixed = options.size) return {first, {fixed}, {0}};
  std::minstd_rand random(static_cast<unsigned>((options.seed * 257 + connection) * 1'000'003 + number));
  random.discard(3);
  Group group{first, {}, {}};
  const int count = random() % 4 ? 1 : 2 + random() % 7;
  const size_t sizes[] = {
      0, 1, 100, 8192, 16384, 16385, 70'000, 300'000, count == 1 ? size_t{4} << 20 : 1000};
  for (int i = 0; i < count; ++i) {
    const size_t size = sizes[random() % 9] % (options.largest + 1);
    group.sizes.push_back(size + (random() % 2 ? random() % 7 : 0));
    group.order.push_back(i);
  }
  std::shuffle(group.order.begin(), group.order.end(), random);
  return group;
}

bool goes_on(int connection, long groups, long messages) {
  if (options.messages) return messages < options.messages;
  const long last = board->groups[connection];
  return !last || groups < last;
}

// Four bytes of data, then a flag that names the message.
uint64_t word(long message, size_t index) {
  const uint32_t flag = static_cast<uint32_t>(message % 0x7fffffff + 1);
  return uint64_t{flag} << 32 | static_cast<uint32_t>(flag * 0x9e3779b9u + index * 0x1000193u);
}

// What buffers hold while they are ours. They differ, so that a sender's that is read again shows in a
// receiver's.
constexpr uint64_t kReceived = 0xa5a5a5a5a5a5a5a5u, kSent = 0xc3c3c3c3c3c3c3c3u;

// Buffers begin with a page, as NCCL's, and are longer than their messages.
size_t words_of(size_t size) { return size / 8 + 1; }
size_t pages_of(size_t size) { return size / 4096 + 1; }

// The buffers of one group.
struct Slot {
  uint64_t* memory = nullptr;
  void* key = nullptr;
  Group group{};
  std::vector<uint64_t*> buffers;
  std::vector<void*> requests;
  size_t read = 0;  // words that the LL reader has used

  void place(Group next) {
    group = std::move(next);
    buffers.clear();
    uint64_t* at = memory;
    for (size_t size : group.sizes) {
      buffers.push_back(at);
      at += pages_of(size) * 512;
    }
    read = 0;
  }

  void cover(size_t i, uint64_t pattern) { std::fill_n(buffers[i], words_of(group.sizes[i]), pattern); }

  [[noreturn]] void bad(const char* why, size_t i, size_t index) const {
    char text[200];
    std::snprintf(text, sizeof text, "%s (message %ld of %zu bytes has %016lx at %zu)", why, group.first + i,
                  group.sizes[i], buffers[i][index], index * 8);
    fail(text);
  }

  void check_message(size_t i) const {
    const size_t size = group.sizes[i], whole = size / 8;
    for (size_t index = 0; index < whole; ++index)
      if (buffers[i][index] != word(group.first + i, index)) bad("wrong: a message has other bytes", i, index);
    uint64_t last = kReceived;
    const uint64_t rest = word(group.first + i, whole);
    std::memcpy(&last, &rest, size % 8);
    if (buffers[i][whole] != last) bad("wrong: a message has another end", i, whole);
  }

  void check_untouched() const {
    for (size_t i = 0; i < buffers.size(); ++i)
      for (size_t index = 0; index < words_of(group.sizes[i]); ++index)
        if (buffers[i][index] != kReceived)
          bad("late: a buffer was written after its message was complete", i, index);
  }

  // NCCL's LL readers get messages that are not grouped.
  bool is_ll() const { return options.ll && group.sizes.size() == 1; }

  // Uses the words whose flags have come, while the NIC writes. What it has used must stay as it is.
  __attribute__((no_sanitize("thread"))) void read_by_flags() {
    const volatile uint64_t* buffer = buffers[0];
    for (size_t index = 0; index < group.sizes[0] / 8; ++index) {
      const uint64_t found = buffer[index], wanted = word(group.first, index);
      if (index >= read && found >> 32 != wanted >> 32) break;
      if (found != wanted) bad("wrong: a reader that trusts flags has used other bytes", 0, index);
      read = std::max(read, index + 1);
    }
  }
};

// Slots that are used in turn, in two registered regions: so a message with the key of its neighbour fails.
class Ring {
 public:
  Ring(void* comm, size_t count, uint64_t pattern) : comm_(comm), slots_(count) {
    const size_t grouped = kMostReceives * pages_of(std::min(options.largest, 300'000L) + 7);
    const size_t mixed = std::max(grouped, pages_of(options.largest + 7));
    const size_t pages = options.size ? pages_of(options.size) : mixed;
    const size_t words = pages * 512, all = (count + 1) / 2 * words;
    for (int i = 0; i < 2; ++i) {
      regions_[i] = static_cast<uint64_t*>(std::aligned_alloc(4096, all * 8));
      if (!regions_[i]) fail("no memory for the buffers");
      std::fill_n(regions_[i], all, pattern);
      must(net->regMr(comm, regions_[i], all * 8, options.gpu ? 2 : kPointerHost, &keys_[i]), "regMr");
    }
    for (size_t i = 0; i < count; ++i) {
      slots_[i].memory = regions_[i % 2] + i / 2 * words;
      slots_[i].key = keys_[i % 2];
    }
  }

  ~Ring() {
    for (int i = 0; i < 2; ++i) {
      must(net->deregMr(comm_, keys_[i]), "deregMr");
      std::free(regions_[i]);
    }
  }

  Slot& operator[](long number) { return slots_[number % slots_.size()]; }
  long size() const { return static_cast<long>(slots_.size()); }

 private:
  void* comm_;
  std::vector<Slot> slots_;
  uint64_t* regions_[2] = {};
  void* keys_[2] = {};
};

void send_all(int connection, void* comm) {
  Ring ring(comm, options.depth, kSent);
  long begun = 0, number = 0, finished = 0, allowed = 0;
  const auto begin = Clock::now();
  // Takes back the buffers of the sends that are done, oldest first. Returns how many groups that makes.
  const auto collect = [&] {
    for (; finished < number; ++finished) {
      Slot& slot = ring[finished];
      for (int i : slot.group.order) {
        if (!slot.requests[i]) continue;
        int done = 0, size = 0;
        must(net->test(slot.requests[i], &done, &size), "test of a send");
        if (!done) return finished;
        slot.requests[i] = nullptr;
        if (options.check) slot.cover(i, kSent);
      }
    }
    return finished;
  };
  for (; goes_on(connection, number, begun); ++number) {
    // Further than the receiver can be ahead of us.
    if (board->stop && !board->groups[connection]) board->groups[connection] = number + options.depth + 2;
    until("a send", [&] { return number - finished < ring.size() || number - collect() < ring.size(); });
    for (char byte; options.feed && begun >= allowed; allowed += options.feed)
      if (read(STDIN_FILENO, &byte, 1) != 1) fail("nobody feeds the sender any more");
    while (options.rate && begun > seconds_since(begin) * options.rate) {
      collect();
      std::this_thread::sleep_for(std::chrono::microseconds(std::max(500L, options.pause)));
    }
    Slot& slot = ring[number];
    slot.place(plan(connection, number, begun));
    slot.requests.assign(slot.buffers.size(), nullptr);
    for (int i : slot.group.order) {
      const size_t size = slot.group.sizes[i];
      if (options.check)
        for (size_t index = 0; index < words_of(size); ++index) slot.buffers[i][index] = word(begun + i, index);
      until("room for a send", [&] {
        must(net->isend(comm, slot.buffers[i], size, i, slot.key, nullptr, &slot.requests[i]), "isend");
        if (!slot.requests[i]) collect();
        return slot.requests[i];
      });
    }
    begun += slot.buffers.size();
  }
  until("a send", [&] { return collect() == number; });
}

struct Report {
  double bytes = 0, seconds = 0;
  std::vector<std::pair<double, double>> gaps;
};

void flush(void* comm, Slot& slot, int* sizes) {
  std::vector<void*> data(slot.buffers.begin(), slot.buffers.end()), keys(data.size(), slot.key);
  void* request = nullptr;
  must(net->iflush(comm, static_cast<int>(data.size()), data.data(), sizes, keys.data(), &request), "iflush");
  if (request)
    until("a flush", [&] {
      int done = 0;
      must(net->test(request, &done, nullptr), "test of a flush");
      return done;
    });
}

void post_receive(void* comm, Slot& slot) {
  const int count = static_cast<int>(slot.buffers.size());
  void *data[kMostReceives], *keys[kMostReceives], *none[kMostReceives] = {};
  size_t sizes[kMostReceives];
  int tags[kMostReceives];
  for (int i = 0; i < count; ++i) {
    data[i] = slot.buffers[i];
    keys[i] = slot.key;
    sizes[i] = options.size ? options.size : words_of(slot.group.sizes[i]) * 8;
    tags[i] = i;
  }
  // With this NCCL says that it can do without a completion.
  void* const offer = reinterpret_cast<void*>(1);
  until("room for a receive", [&] {
    slot.requests.assign(1, slot.is_ll() ? offer : nullptr);
    must(net->irecv(comm, count, data, sizes, tags, keys, none, slot.requests.data()), "irecv");
    return slot.requests[0];
  });
  if (slot.requests[0] == offer) fail("irecv has returned no request");
}

void receive_all(int connection, void* comm, Report& report) {
  Ring ring(comm, options.depth + 1 + options.rest, kReceived);
  long begun = 0, number = 0, finished = 0;
  const auto begin = Clock::now();
  auto last = begin;
  const auto finish = [&] {
    Slot& slot = ring[finished];
    int sizes[kMostReceives];
    until("a receive", [&] {
      for (long ahead = finished; options.ll && options.check && ahead < number; ++ahead)
        if (ring[ahead].is_ll()) ring[ahead].read_by_flags();
      int done = 0;
      must(net->test(slot.requests[0], &done, sizes), "test of a receive");
      return done;
    });
    if (options.gpu) flush(comm, slot, sizes);
    const double gap = seconds_since(last);
    last = Clock::now();
    if (gap > 0.02) report.gaps.emplace_back(monotonic(), gap * 1000);
    for (size_t i = 0; i < slot.buffers.size(); ++i) {
      report.bytes += slot.group.sizes[i];
      if (static_cast<size_t>(sizes[i]) != slot.group.sizes[i]) slot.bad("wrong: another size", i, 0);
      if (!options.check) continue;
      slot.check_message(i);
      slot.cover(i, kReceived);
    }
    board->received[connection] = slot.group.first + static_cast<long>(slot.buffers.size());
    ++finished;
  };
  for (;; ++number) {
    if (number - finished > options.depth) finish();
    if (!goes_on(connection, number, begun)) break;
    Slot& slot = ring[number];
    if (options.check) slot.check_untouched();
    slot.place(plan(connection, number, begun));
    post_receive(comm, slot);
    begun += slot.buffers.size();
  }
  while (finished < number) finish();
  report.seconds = seconds_since(begin);
  std::this_thread::sleep_for(std::chrono::milliseconds(options.linger));
  for (long i = 0; options.check && i < ring.size(); ++i) ring[i].check_untouched();
}

// Shut down one of our connections, as a reset from the network would.
void break_one(std::mt19937& random) {
  std::vector<int> found;
  for (int fd = 3; fd < 256; ++fd) {
    sockaddr_storage peer;
    socklen_t size = sizeof peer;
    if (!getpeername(fd, reinterpret_cast<sockaddr*>(&peer), &size) && peer.ss_family != AF_UNIX)
      found.push_back(fd);
  }
  if (!found.empty()) shutdown(found[random() % found.size()], SHUT_RDWR);
}

void inject() {
  std::mt19937 random(static_cast<unsigned>(options.seed));
  for (long i = 0; i < options.faults; ++i) {
    while (board->received[0] < options.messages * i / options.faults)
      std::this_thread::sleep_for(std::chrono::microseconds(100));
    break_one(random);
  }
}

std::string handle_file(int connection) {
  return folder + "/handle" + (connection ? std::to_string(connection) : "");
}

int device_of(int connection) { return static_cast<int>(options.device + connection % options.devices); }

void* do_connect(int connection) {
  char handle[kHandleBytes];
  const std::string file = handle_file(connection);
  until("the handle", [&] { return std::ifstream(file).read(handle, sizeof handle).good(); });
  void* comm = nullptr;
  until("connect", [&] {
    must(net->connect(nullptr, device_of(connection), handle, &comm, nullptr), "connect");
    return comm;
  });
  return comm;
}

void* do_accept(int connection) {
  char handle[kHandleBytes];
  void *listener = nullptr, *comm = nullptr;
  must(net->listen(nullptr, device_of(connection), handle, &listener), "listen");
  const std::string file = handle_file(connection);
  std::ofstream(file + ".new").write(handle, sizeof handle);
  std::rename((file + ".new").c_str(), file.c_str());
  until("accept", [&] {
    must(net->accept(listener, &comm, nullptr), "accept");
    return comm;
  });
  must(net->closeListen(listener), "closeListen");
  return comm;
}

Board* shared_board() {
  const int fd = open((folder + "/board").c_str(), O_RDWR | O_CREAT, 0600);
  if (fd < 0 || ftruncate(fd, sizeof(Board))) fail("can't make the board in " + folder);
  void* mapped = mmap(nullptr, sizeof(Board), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
  if (mapped == MAP_FAILED) fail("can't map the board in " + folder);
  close(fd);
  return static_cast<Board*>(mapped);
}

// criu can't dump a process that has a descriptor of an RDMA device, or of its events.
void check_devices_closed() {
  for (int fd = 0; fd < 1024; ++fd) {
    char target[256] = {};
    const std::string link = "/proc/self/fd/" + std::to_string(fd);
    if (readlink(link.c_str(), target, sizeof target - 1) < 0) continue;
    if (std::strstr(target, "/dev/infiniband/") || std::strstr(target, "[infinibandevent]"))
      fail(std::string(target) + " is open after finalize");
  }
}

void print_reports(const std::vector<Report>& reports) {
  long messages = 0;
  double bytes = 0, seconds = 0;
  std::string gaps, whose;
  for (size_t i = 0; i < reports.size(); ++i) {
    messages += board->received[i];
    bytes += reports[i].bytes;
    seconds = std::max(seconds, reports[i].seconds);
    for (const auto& [at, length] : reports[i].gaps) {
      char text[64];
      std::snprintf(text, sizeof text, "%s[%.4f,%.1f]", gaps.empty() ? "" : ",", at, length);
      gaps += text;
      whose += (whose.empty() ? "" : ",") + std::to_string(i);
    }
  }
  rusage usage{};
  getrusage(RUSAGE_SELF, &usage);
  const double cpu =
      usage.ru_utime.tv_sec + usage.ru_stime.tv_sec + (usage.ru_utime.tv_usec + usage.ru_stime.tv_usec) / 1e6;
  std::printf("{\"messages\":%ld,\"bytes\":%.0f,\"seconds\":%.3f,\"cpu_seconds\":%.3f,\"gaps_ms\":[%s],"
              "\"gap_connections\":[%s]}\n",
              messages, bytes, seconds, cpu, gaps.c_str(), whose.c_str());
}

}  // namespace

int main(int count, char** words) {
  if (count < 4) fail("PLUGIN both|send|receive FOLDER [name=value]…");
  const std::string plugin = words[1], role = words[2];
  folder = words[3];
  for (int i = 4; i < count; ++i) {
    const std::string word = words[i];
    const size_t at = word.find('=');
    if (at == std::string::npos || !kOptions.count(word.substr(0, at))) fail("unknown option " + word);
    *kOptions.at(word.substr(0, at)) = std::atol(word.c_str() + at + 1);
  }
  if (options.connections > kMostConnections) fail("too many connections");
  if (!options.messages) board = shared_board();
  void* library = dlopen(plugin == "self" ? nullptr : plugin.c_str(), RTLD_NOW | RTLD_LOCAL);
  if (!library) fail(dlerror());
  net = static_cast<const Net12*>(dlsym(library, "ncclNetPlugin_v12"));
  if (!net) fail("the plugin has no ncclNetPlugin_v12");
  void* context = nullptr;
  must(net->init(&context, 1, nullptr, options.log ? print_log : nullptr, nullptr), "init");

  std::vector<Report> reports(options.connections);
  std::vector<void*> senders(reports.size()), receivers(reports.size());
  std::vector<std::thread> threads;
  for (int i = 0; i < options.connections; ++i) {
    if (role != "send")
      threads.emplace_back([&, i] { receive_all(i, receivers[i] = do_accept(i), reports[i]); });
    if (role != "receive") threads.emplace_back([&, i] { send_all(i, senders[i] = do_connect(i)); });
  }
  if (role == "both") threads.emplace_back(inject);
  for (std::thread& thread : threads) thread.join();
  for (void* sender : senders)
    if (sender) must(net->closeSend(sender), "closeSend");
  for (void* receiver : receivers)
    if (receiver) must(net->closeRecv(receiver), "closeRecv");
  must(net->finalize(context), "finalize");
  check_devices_closed();
  dlclose(library);
  print_reports(reports);
}
