/* What a take can't do without, in a plain loop: read pages, hash, compress and seal them, and perhaps write them to
 * a file. It has no claims, packs, index, manifest, threads or Python. */
#include <stdbool.h>
#include <stdlib.h>
#include <unistd.h>

#include "../../storage_c/cipher.h"
#include "../../storage_c/entry.h"

/* Of libcwstorage.so */
void *cw_encoder_new(void);
void cw_encoder_free(void *encoder);
bool cw_hash(const uint8_t *key, const uint8_t *buffer, struct cw_entry *entries, size_t count);
bool cw_encode(void *encoder, uint8_t *buffer, struct cw_entry *entries, size_t count, int effort);
bool cw_fill_pack(const uint8_t *secret, const uint8_t *buffer, const struct cw_entry *entries, size_t count,
		  uint8_t *pack, size_t at);

/* Go through `size` bytes of `memory` from `start`, one chunk at a time, so that all stays in the CPU's cache. Append
 * the result to `output` unless that is -1. */
bool take(int memory, uint64_t start, uint64_t size, uint32_t chunk, const uint8_t *secret, int output)
{
	uint8_t *buffer = aligned_alloc(4096, chunk), *sealed = aligned_alloc(4096, chunk + 4096);
	void *encoder = cw_encoder_new();
	bool good = true;

	for (uint64_t at = start; good && at + chunk <= start + size; at += chunk) {
		struct cw_entry entry = { .raw = chunk };

		good = pread(memory, buffer, chunk, (off_t)at) == chunk && cw_hash(secret, buffer, &entry, 1) &&
		       cw_encode(encoder, buffer, &entry, 1, 1) && cw_fill_pack(secret, buffer, &entry, 1, sealed, 0) &&
		       (output < 0 || write(output, sealed, entry.stored + CW_TAG_SIZE) > 0);
	}
	cw_encoder_free(encoder);
	free(buffer);
	free(sealed);
	return good;
}
