// Our dlsym. Preloading reaches only code that links a function. NCCL, the CUDA runtime, JAX and every user
// of ctypes look functions up in a library's handle instead, so our dlsym gives them our wrappers.
//
// Our dlsym also serves programs that open NCCL by name. RTLD_NEXT, RTLD_DEFAULT and dlerror keep their
// meaning.
#pragma once

namespace cwsnap {

// The dlsym that the job would call without us. Our own look-ups use it, or they would find our wrappers.
void* real_dlsym(void* library, const char* name);

// Our own export of this name, or null.
void* our_export(const char* name);

}  // namespace cwsnap
