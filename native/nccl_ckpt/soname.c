/* A stub that gives the linker the soname libnccl.so.2, so that building needs no NCCL. Not installed. */
__attribute__((visibility("default"))) int ncclGetVersion(int *version) { return *version = 0; }
