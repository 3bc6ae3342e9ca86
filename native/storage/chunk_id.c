/* Chunk ids, by BLAKE3's own C implementation, or by a callback if the build did not find that. */
#include "chunk_id.h"

#include <string.h>

#include "export.h"

#ifdef CW_HAS_BLAKE3
#include <blake3.h>

CW_EXPORT void cw_chunk_id(const uint8_t key[32], const uint8_t *chunk, size_t size, uint8_t id[CW_ID_SIZE])
{
	blake3_hasher hasher;

	blake3_hasher_init_keyed(&hasher, key);
	blake3_hasher_update(&hasher, chunk, size);
	blake3_hasher_finalize(&hasher, id, CW_ID_SIZE);
}
#else
static __typeof__(cw_chunk_id) *hash;

/* Name the function that computes ids. Call it once, before any other function of this library. */
CW_EXPORT void cw_set_hash(__typeof__(cw_chunk_id) *function)
{
	hash = function;
}

CW_EXPORT void cw_chunk_id(const uint8_t key[32], const uint8_t *chunk, size_t size, uint8_t id[CW_ID_SIZE])
{
	memset(id, 0, CW_ID_SIZE);
	hash(key, chunk, size, id);
}
#endif
