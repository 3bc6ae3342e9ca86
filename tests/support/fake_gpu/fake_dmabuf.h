/* A dma-buf of the stand-in for CUDA (real_nccl/memory.cc), as the stand-in fabric reads it: a memfd of this name that
 * holds one struct. A checkpoint empties the memfd. */
#ifndef FAKE_DMABUF_H
#define FAKE_DMABUF_H

#include <stdint.h>

#define FAKE_DMABUF_NAME "fake-gpu-dmabuf"

struct fake_dmabuf {
	uint64_t address, bytes;
	uint64_t flags; /* of cuMemGetHandleForAddressRange */
};

#endif
