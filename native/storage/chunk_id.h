/* Chunk ids: keyed BLAKE3 hashes. */
#ifndef CW_STORAGE_CHUNK_ID_H
#define CW_STORAGE_CHUNK_ID_H

#include <stddef.h>
#include <stdint.h>

#define CW_ID_SIZE 32

/* Compute the id of a chunk. It is all zeros if the hash function of `cw_set_hash` failed. */
void cw_chunk_id(const uint8_t key[32], const uint8_t *chunk, size_t size, uint8_t id[CW_ID_SIZE]);

#endif
