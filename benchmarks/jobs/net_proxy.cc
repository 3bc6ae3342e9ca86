// Drives net tables as NCCL's proxy does, both ends of a connection in one thread, over null_verbs.c.
//
//     net_proxy BYTES GROUP FLUSH MESSAGES ROUNDS TABLE...
//
// A TABLE is LIBRARY:ncclNetPlugin_v11, LIBRARY:own_ib_table, or `floor`. The tables take turns. Each turn prints a
// line of JSON, with figures for one message. Built with WATCH, it counts system calls, allocations and locks.
#include <dlfcn.h>
#include <fcntl.h>
#include <infiniband/verbs.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <atomic>
#include <csignal>
#include <cstdarg>
#include <cstdio>
#include <cstdlib>
#include <string>
#include <thread>
#include <vector>

#include "abi.h"
extern "C" {
#include "null_verbs.h"
}

using namespace cwsnap;

#define MUST(holds) ((holds) ? void() : fail(#holds))

namespace {

constexpr int kSteps = 8;  // receives that the proxy keeps posted
constexpr int kPointerGpu = 2;
size_t bytes;
int group;
bool flushes;

void fail(const char* what) {
  fprintf(stderr, "net_proxy: not true: %s\n", what);
  _exit(1);
}

struct Costly {
  long system_calls, allocations, locks;
};
thread_local volatile Costly costly;

// The verbs that a message needs, from requests that are made once, and nothing else: what the null library and this
// driver cost by themselves.
namespace floor {

struct End {
  ibv_qp* qp;
  int posted, completed;
} sender, receiver;
char grants[2][64 * abi::kMostReceives];
ibv_sge grant, payload;
ibv_send_wr granting, writes[abi::kMostReceives + 1], reading;
ibv_recv_wr receiving;

int test(void* request, int* done, int* sizes) {
  End& end = *static_cast<End*>(request);
  ibv_wc found[4];
  if (!end.completed) end.completed = ibv_poll_cq(end.qp->send_cq, 4, found) * (&end == &sender ? group : 1);
  if ((*done = end.completed > 0)) --end.completed;
  for (int k = 0; sizes && k < group; ++k) sizes[k] = bytes;
  return 0;
}
int post(End& end, ibv_send_wr* first, void** request) {
  *request = &end;
  return first ? ibv_post_send(end.qp, first, &first) : 0;
}
int send(void*, void*, size_t, int tag, void*, void*, void** request) {
  return post(sender, tag == group - 1 ? writes : nullptr, request);
}
int receive(void*, int, void**, size_t*, int*, void**, void**, void** request) {
  ibv_recv_wr* bad;
  return ibv_post_recv(receiver.qp, &receiving, &bad) || post(receiver, &granting, request);
}
int flush(void*, int, void**, int*, void**, void** request) { return post(receiver, &reading, request); }

abi::Net11 table() {
  ibv_pd* pd = ibv_alloc_pd(ibv_open_device(*ibv_get_device_list(nullptr)));
  for (End* end : {&sender, &receiver}) {
    ibv_qp_init_attr with{};
    with.send_cq = with.recv_cq = ibv_create_cq(pd->context, 1, nullptr, nullptr, 0);
    end->qp = ibv_create_qp(pd, &with);
  }
  ibv_qp_attr to{};
  to.dest_qp_num = receiver.qp->qp_num;
  ibv_modify_qp(sender.qp, &to, IBV_QP_DEST_QPN);
  grant = {reinterpret_cast<uintptr_t>(grants[0]), 64u * group, 0};
  granting.sg_list = &grant, granting.num_sge = 1;
  granting.wr.rdma.remote_addr = reinterpret_cast<uintptr_t>(grants[1]);
  payload.length = bytes;
  const int last = group > 1 || bytes > 8192 ? group : 0;
  for (int k = 0; k < group; ++k) writes[k].sg_list = &payload, writes[k].num_sge = 1;
  for (int k = 0; k < last; ++k) writes[k].next = &writes[k + 1];
  writes[last].opcode = IBV_WR_RDMA_WRITE_WITH_IMM;
  reading.opcode = IBV_WR_RDMA_READ;
  writes[last].send_flags = reading.send_flags = IBV_SEND_SIGNALED;
  abi::Net11 net{};
  net.name = "floor", net.isend = send, net.irecv = receive, net.iflush = flush, net.test = test;
  return net;
}

}  // namespace floor

void log(int level, unsigned long, const char*, int, const char* format, ...) {
  if (level > abi::kLogWarn) return;
  va_list arguments;
  va_start(arguments, format);
  vfprintf(stderr, (std::string(format) + "\n").c_str(), arguments);
  va_end(arguments);
}

class Connection {
 public:
  explicit Connection(const std::string& table) {
    void* memory = mmap(nullptr, (group + 1) * bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    source_ = memory;
    for (int k = 0; k < group; ++k)
      places_[k] = static_cast<char*>(memory) + (k + 1) * bytes, rooms_[k] = bytes, tags_[k] = k;
    if (table == "floor") {
      net_ = floor::table();
    } else {
      load(table);
      connect();
      source_key_ = register_memory(sender_);
      keys_[0] = register_memory(receiver_);
      for (void*& key : keys_) key = keys_[0];
    }
    while (posted_ < kSteps - 1) post_receive();
  }

  const char* name() const { return net_.name; }

  // One grouped receive: it is posted, found unfinished once, sent, finished at both ends, and perhaps flushed.
  void step() {
    post_receive();
    void *received = receives_[posted_ % kSteps], *sends[abi::kMostReceives];
    int done, sizes[abi::kMostReceives];
    MUST(!net_.test(received, &done, sizes) && !done);
    for (int k = 0; k < group; ++k)
      for (sends[k] = nullptr; !sends[k];) MUST(!net_.isend(sender_, source_, bytes, k, source_key_, nullptr, &sends[k]));
    for (int k = 0; k < group; ++k) finish(sends[k], sizes);
    finish(received, sizes);
    MUST(sizes[0] == int(bytes) && sizes[group - 1] == int(bytes));
    if (flushes) {
      void* flushed = nullptr;
      MUST(!net_.iflush(receiver_, group, places_, sizes, keys_, &flushed) && flushed);
      finish(flushed, nullptr);
    }
  }

 private:
  void load(const std::string& table) {
    const size_t colon = table.rfind(':');
    void* library = dlopen(table.substr(0, colon).c_str(), RTLD_NOW);
    if (!library) fail(dlerror());
    void* symbol = dlsym(library, table.c_str() + colon + 1);
    MUST(symbol);
    if (table.substr(colon + 1) == "own_ib_table") symbol = *static_cast<void**>(symbol);
    net_ = *static_cast<abi::Net11*>(symbol);
  }

  void connect() {
    void *context, *listener, *unused = nullptr;
    abi::Config config{-1};
    char handle[abi::kHandleBytes]{};
    int devices;
    MUST(!net_.init(&context, 1, &config, log, nullptr) && !net_.devices(&devices) && devices == 1);
    MUST(!net_.listen(context, 0, handle, &listener));
    for (; !sender_ || !receiver_; usleep(1000)) {
      if (!sender_) MUST(!net_.connect(context, 0, handle, &sender_, &unused));
      if (!receiver_) MUST(!net_.accept(listener, &receiver_, &unused));
    }
  }

  void* register_memory(void* end) {
    void* key;
    const size_t size = (group + 1) * bytes;
    if (flushes)
      MUST(!net_.regMrDmaBuf(end, source_, size, kPointerGpu, 0, open("/dev/null", O_RDONLY), &key));
    else
      MUST(!net_.regMr(end, source_, size, abi::kPointerHost, &key));
    return key;
  }

  void post_receive() {
    void*& request = receives_[posted_++ % kSteps];
    for (request = nullptr; !request;)
      MUST(!net_.irecv(receiver_, group, places_, rooms_, tags_, keys_, profiled_, &request));
  }

  void finish(void* request, int* sizes) {
    for (int done = 0; !done;) MUST(!net_.test(request, &done, sizes));
  }

  abi::Net11 net_;
  void *sender_ = nullptr, *receiver_ = nullptr, *source_, *source_key_ = nullptr, *receives_[kSteps];
  void *places_[abi::kMostReceives], *keys_[abi::kMostReceives]{}, *profiled_[abi::kMostReceives]{};
  size_t rooms_[abi::kMostReceives];
  int tags_[abi::kMostReceives];
  unsigned long posted_ = 0;
};

// Of all threads: a transport's own thread counts too.
double cpu_ns() {
  timespec now;
  clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &now);
  return now.tv_sec * 1e9 + now.tv_nsec;
}

// From here on, this thread's system calls are counted instead of made. It can still exit.
void trap_system_calls() {
  signal(SIGSYS, [](int) { costly.system_calls = costly.system_calls + 1; });
  sock_filter rules[] = {
      BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(seccomp_data, nr)),
      BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_rt_sigreturn, 2, 0),
      BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_exit, 1, 0),
      BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_TRAP),
      BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
  };
  const sock_fprog program{std::size(rules), rules};
  MUST(!prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) && !prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program));
}

Costly watch(Connection& connection, long steps) {
  Costly seen;
  std::atomic<bool> over{false};
  std::thread([&] {
    trap_system_calls();
    syscall(SYS_getppid);
    MUST(costly.system_calls == 1);
    const Costly before{1, costly.allocations, costly.locks};
    while (steps--) connection.step();
    seen = {costly.system_calls - 1, costly.allocations - before.allocations, costly.locks - before.locks};
    over = true;
    syscall(SYS_exit, 0);
  }).detach();
  while (!over) usleep(1000);
  return seen;
}

}  // namespace

// The libraries' calls come here first.
#ifdef WATCH
#define COUNTED(kind, type, name, parameters, call) \
  extern "C" type name parameters noexcept {        \
    costly.kind = costly.kind + 1;                  \
    return call;                                    \
  }
#define NEXT(name) reinterpret_cast<decltype(&name)>(dlsym(RTLD_NEXT, #name))
#define LOCK(name, type) COUNTED(locks, int, name, (type * lock), NEXT(name)(lock))
extern "C" {
void *__libc_malloc(size_t), *__libc_calloc(size_t, size_t), *__libc_realloc(void*, size_t);
void *__libc_memalign(size_t, size_t), __libc_free(void*);
}
COUNTED(allocations, void*, malloc, (size_t size), __libc_malloc(size))
COUNTED(allocations, void*, calloc, (size_t count, size_t size), __libc_calloc(count, size))
COUNTED(allocations, void*, realloc, (void* old, size_t size), __libc_realloc(old, size))
COUNTED(allocations, void*, aligned_alloc, (size_t to, size_t size), __libc_memalign(to, size))
COUNTED(allocations, int, posix_memalign, (void** at, size_t to, size_t size), !(*at = __libc_memalign(to, size)))
COUNTED(allocations, void, free, (void* old), __libc_free(old))
LOCK(pthread_mutex_lock, pthread_mutex_t)
LOCK(pthread_mutex_trylock, pthread_mutex_t)
LOCK(pthread_rwlock_rdlock, pthread_rwlock_t)
LOCK(pthread_rwlock_wrlock, pthread_rwlock_t)
LOCK(pthread_spin_lock, pthread_spinlock_t)
constexpr bool kWatches = true;
#else
constexpr bool kWatches = false;
#endif

int main(int count, char** words) {
  MUST(count > 6);
  bytes = atol(words[1]), group = atoi(words[2]), flushes = atoi(words[3]);
  const long steps = atol(words[4]) / group;
  std::vector<Connection*> connections;
  for (int k = 6; k < count; ++k) {
    connections.push_back(new Connection(words[k]));
    for (int warm = 0; warm < 1024; ++warm) connections.back()->step();
  }
  MUST(!kWatches || (costly.allocations && costly.locks));  // connecting needs both, so they are seen
  for (int round = atoi(words[5]); round--;) {
    for (Connection* connection : connections) {
      null_counts = {};
      Costly seen{};
      const double begun = cpu_ns(), messages = steps * group;
      if (kWatches)
        seen = watch(*connection, steps);
      else
        for (long step = 0; step < steps; ++step) connection->step();
      printf("{\"table\":\"%s\",\"ns\":%g,\"posts\":%g,\"sends\":%g,\"receives\":%g,\"polls\":%g,", connection->name(),
             (cpu_ns() - begun) / messages, null_counts.posts / messages, null_counts.sends / messages,
             null_counts.receives / messages, null_counts.polls / messages);
      printf("\"system_calls\":%ld,\"allocations\":%ld,\"locks\":%ld}\n", seen.system_calls, seen.allocations, seen.locks);
    }
  }
  fflush(stdout);
  _exit(0);
}
