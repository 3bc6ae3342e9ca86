// Exports the table of NCCL's own transport for InfiniBand, which has a plugin's layout (benchmarks/rdma_cpu.py).
extern char ncclNetIb[];

extern "C" __attribute__((visibility("default"))) void* const own_ib_table = ncclNetIb;
