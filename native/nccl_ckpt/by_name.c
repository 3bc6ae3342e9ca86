/* Earlier releases pointed VLLM_NCCL_SO_PATH here, and their agents expect this file in each build. Our dlsym
 * (driver/lookup.cc) now serves programs that open NCCL by name.
 *
 * dlsym searches a library's dependencies in order: libcwnccl.so, then
 * libnccl.so.2. We refer to both, so that no linker drops them. */
int ncclGroupStart(void);
int ncclGetVersion(int *version);

__attribute__((visibility("default"))) const struct {
    int (*ours)(void);
    int (*theirs)(int *);
} cw_nccl_named = {ncclGroupStart, ncclGetVersion};
