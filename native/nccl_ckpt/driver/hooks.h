// Puts our wrappers in front of the driver's functions that share GPU memory or handle graphs, however the
// job reaches them: by linking, by dlsym (lookup.h) or by cuGetProcAddress.
//
// cuGetProcAddress chooses a variant by the caller's version of CUDA. For a version above 13.5 we also ask
// for 13.5's variant, and wrap the function only if both are the same. To support a new CUDA, compare its
// cuda.h with the lists in hooks.cc and graphs/watched.h, and raise kKnownCudaVersion.
#pragma once

namespace cwsnap::driver {

// The handle of libcuda.so.1, or null while the job has not loaded it.
void* library();
// The driver's own function, or null.
void* function(const char* name);

// Returns our wrapper of `real`, which the job has found under `name`; `real` itself if we have none.
void* replace(const char* name, void* real);
bool is_watched(const char* name);

// A newer variant of a watched function, such as cuMemMap_v2. We can't wrap it without knowing its arguments.
// The job gets the driver's own, and can't be taken from then on. Most functions of graphs matter only to a job
// with NCCL calls in graphs, and refuse only such a job.
bool is_unknown_variant(const char* name);
void refuse_unknown_variant(const char* name);
// Refuses the unknown variants that code loaded since the last check links.
void check_linked_functions();

}  // namespace cwsnap::driver
