/* What a take can't do without, in a plain loop: read pages, hash, compress and seal them, and perhaps write them to
 * a file. It has no claims, packs, index, manifest, threads or Python. */
#include <stdbool.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

#include "../../native/storage/cipher.h"
#include "../../native/storage/entry.h"

/* Of libcwstorage.so */
void *cw_encoder_new(void);
void cw_encoder_free(void *encoder);
bool cw_hash(const uint8_t *key, const uint8_t *buffer, struct cw_entry *entries, size_t count);
bool cw_encode(void *encoder, uint8_t *buffer, struct cw_entry *entries, size_t count, int effort);
bool cw_fill_pack(const uint8_t *secret, const uint8_t *buffer, const struct cw_entry *entries, size_t count,
		  uint8_t *pack, size_t at);

/* On huge pages, as numpy gives them to a take. */
static uint8_t *allocate(size_t size)
{
	uint8_t *memory = aligned_alloc(4096, size);

	madvise(memory, size, MADV_HUGEPAGE);
	return memory;
}

/* Go through `size` bytes of `memory` from `start`, `batch` chunks at a time, and fill a buffer of `pack` bytes again and
 * again. Append the result to `output` unless that is -1. With one chunk and no pack, all stays in the CPU's cache. */
bool take(int memory, uint64_t start, uint64_t size, uint32_t chunk, uint32_t batch, uint32_t pack,
	  const uint8_t *secret, int output)
{
	uint8_t *buffer = allocate(batch * chunk), *sealed = allocate(pack + batch * (chunk + 4096));
	struct cw_entry entries[batch];
	void *encoder = cw_encoder_new();
	size_t filled = 0;
	bool good = true;

	for (uint64_t at = start, end = start + size; good && at + chunk <= end;) {
		size_t count, stored = 0;

		for (count = 0; count < batch && at + (count + 1) * chunk <= end; count++)
			entries[count] = (struct cw_entry){ .offset = count * chunk, .raw = chunk };
		good = pread(memory, buffer, count * chunk, (off_t)at) == (ssize_t)(count * chunk) &&
		       cw_hash(secret, buffer, entries, count) && cw_encode(encoder, buffer, entries, count, 1) &&
		       cw_fill_pack(secret, buffer, entries, count, sealed, filled);
		for (size_t i = 0; i < count; i++)
			stored += entries[i].stored + CW_TAG_SIZE;
		good = good && (output < 0 || write(output, sealed + filled, stored) > 0);
		filled = filled + stored < pack ? filled + stored : 0;
		at += count * chunk;
	}
	cw_encoder_free(encoder);
	free(buffer);
	free(sealed);
	return good;
}
