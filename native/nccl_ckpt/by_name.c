/* Earlier releases pointed VLLM_NCCL_SO_PATH here, so their snapshots may map this file and have no copy of it.
 * Our dlsym (driver/lookup.cc) now serves programs that open NCCL by name.
 *
 * dlsym searches a library's dependencies in order: libcwnccl.so, then
 * libnccl.so.2. We refer to both, so that no linker drops them. */
int ncclGroupStart(void);
int ncclGetVersion(int *version);

__attribute__((visibility("default"))) const struct {
    int (*ours)(void);
    int (*theirs)(int *);
} cw_nccl_named = {ncclGroupStart, ncclGetVersion};
