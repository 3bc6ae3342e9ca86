// One rank of a job on the real NCCL that checks every word it receives.
//
//   nccl_rank PLUGIN FOLDER RANK SIZE GPU
//
// Each step makes an all-reduce in the protocol LL, one in Simple, and an all-to-all of sends and receives.
// Rank 0 prints a line for each step, until FOLDER has a file `end`. The program is also NCCL's net
// plugin (NCCL_NET_PLUGIN=STATIC_PLUGIN): it passes each call on to PLUGIN, and prints their counts at its end.
#include <dlfcn.h>
#include <unistd.h>

#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <string>
#include <vector>

#include "abi.h"

extern "C" {
#include "api.h"
cwsnap::abi::Net11 ncclNetPlugin_v11;
}

#define MUST(call) must(call, #call)

namespace {

using Words = std::vector<uint64_t>;

int rank, size;
cwsnap::abi::Net11 plugin;
std::atomic<long> receives, grouped, polled, flushes;

void must(int error, const char* what) {
  if (!error) return;
  fprintf(stderr, "rank %d: %s: %d\n", rank, what, error);
  _exit(1);
}

void count_calls(const char* path) {
  void* const library = dlopen(path, RTLD_NOW);
  MUST(!library);
  ncclNetPlugin_v11 = plugin = *static_cast<cwsnap::abi::Net11*>(dlsym(library, "ncclNetPlugin_v11"));
  ncclNetPlugin_v11.irecv = [](void* comm, int count, void** data, size_t* sizes, int* tags, void** keys,
                               void** events, void** request) {
    // So NCCL marks a receive whose flags the GPU polls.
    const bool ll = *request == reinterpret_cast<void*>(1);
    const int result = plugin.irecv(comm, count, data, sizes, tags, keys, events, request);
    if (*request) ++receives, grouped += count > 1, polled += ll;
    return result;
  };
  ncclNetPlugin_v11.iflush = [](void* comm, int count, void** data, int* sizes, void** keys, void** request) {
    ++flushes;
    return plugin.iflush(comm, count, data, sizes, keys, request);
  };
}

comm* create(const std::string& folder, const char* protocol) {
  const std::string path = folder + "/" + protocol, draft = path + ".new";
  unique_id id;
  if (!rank) {
    MUST(ncclGetUniqueId(&id));
    FILE* const file = fopen(draft.c_str(), "w");
    MUST(!file || !fwrite(&id, sizeof id, 1, file) || fclose(file) || rename(draft.c_str(), path.c_str()));
  }
  while (access(path.c_str(), F_OK)) usleep(5000);
  FILE* const file = fopen(path.c_str(), "r");
  MUST(!file || !fread(&id, sizeof id, 1, file) || fclose(file));
  setenv("NCCL_PROTO", protocol, 1);
  comm* made;
  MUST(ncclCommInitRank(&made, size, id, rank));
  return made;
}

// Linear in the weight, so a sum over ranks has a closed form. No two messages share a word.
Words words(size_t count, uint64_t weight, uint64_t step, uint64_t tag) {
  Words made(count);
  for (uint64_t i = 0; i < count; ++i) made[i] = weight * (step << 32 | tag << 20 | i) * 0x9e3779b97f4a7c15;
  return made;
}

// The same on all ranks.
size_t length(uint64_t step, size_t most) { return 1 + (step * 0x9e3779b97f4a7c15 >> 32) % most; }

void all_reduce(comm* over, uint64_t step, size_t count, int tag) {
  Words mine = words(count, 1u << rank, step, tag);
  MUST(ncclAllReduce(mine.data(), mine.data(), count, UINT64, SUM, over, nullptr));
  fake_stream_wait(nullptr);
  MUST(mine != words(count, (1u << size) - 1, step, tag));
}

void all_to_all(comm* over, uint64_t step, size_t count) {
  std::vector<Words> out, in(size, Words(count));
  for (int peer = 0; peer < size; ++peer) out.push_back(words(count, rank + 1, step, 2 + peer));
  MUST(ncclGroupStart());
  for (int peer = 0; peer < size; ++peer) {
    MUST(ncclSend(out[peer].data(), count, UINT64, peer, over, nullptr));
    MUST(ncclRecv(in[peer].data(), count, UINT64, peer, over, nullptr));
  }
  MUST(ncclGroupEnd());
  fake_stream_wait(nullptr);
  for (int peer = 0; peer < size; ++peer) MUST(in[peer] != words(count, peer + 1, step, 2 + rank));
}

}  // namespace

int main(int argc, char** argv) {
  if (argc != 6) return 2;
  const std::string folder = argv[2];
  rank = atoi(argv[3]), size = atoi(argv[4]);
  setlinebuf(stdout);
  count_calls(argv[1]);
  MUST(cuCtxSetCurrent(CONTEXT_OF(atoi(argv[5]))));
  comm *const ll = create(folder, "LL"), *const simple = create(folder, "Simple");
  char end = 0;
  for (uint64_t step = 1; !end; ++step) {
    all_reduce(ll, step, length(step, 2048), 0);
    all_reduce(simple, step, length(step, 8192), 1);
    all_to_all(simple, step, length(step, 8192));
    if (!rank) printf("step %lu\n", step);
    end = !rank && !access((folder + "/end").c_str(), F_OK);
    MUST(ncclBcast(&end, 1, INT8, 0, ll, nullptr));
    fake_stream_wait(nullptr);
  }
  MUST(ncclCommDestroy(ll) || ncclCommDestroy(simple));
  printf("{\"receives\":%ld,\"grouped\":%ld,\"ll\":%ld,\"flushes\":%ld}\n", +receives, +grouped, +polled, +flushes);
}
