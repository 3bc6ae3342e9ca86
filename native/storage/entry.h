/* How the native code describes chunks. */
#ifndef CW_STORAGE_ENTRY_H
#define CW_STORAGE_ENTRY_H

#include <stdint.h>

#include "chunk_id.h"

/* Codec in storage/format/codec.py */
enum codec { RAW, ZSTD, PLANES_2, PLANES_4 };

/* One chunk, as a pack's footer lists it (ENTRY in storage/format/packs.py). Until the chunk is in a pack, its
 * offset is in the buffer that it was read into. */
struct cw_entry {
	uint8_t id[CW_ID_SIZE];
	uint64_t offset;
	uint32_t stored, raw;
	uint8_t codec, zeros[7];
};

#endif
