/* A hash set of chunk ids, whose memory the caller owns (storage/write/claimed_chunks.py). */
#include <string.h>

#include "chunk_id.h"
#include "export.h"

/* Real ids are hashes already. Mixing all their words keeps made-up ones, such as counters, apart too. */
static size_t first_slot(const uint8_t id[CW_ID_SIZE])
{
	uint64_t words[CW_ID_SIZE / 8], hash = 0;

	memcpy(words, id, CW_ID_SIZE);
	for (size_t at = 0; at < CW_ID_SIZE / 8; at++) {
		hash = (hash ^ words[at]) * 0x9e3779b97f4a7c15;
		hash ^= hash >> 32;
	}
	return hash;
}

/*
 * Add the `added` ids that follow the set's `count` ids in `ids`, and return the new count. Those that are new
 * are moved up behind the others. `is_new`, unless it is NULL, gets 1 or 0 for each.
 *
 * A slot holds 0, or an id's position plus 1. `slot_count` is a power of two, and larger than `count + added`.
 */
CW_EXPORT size_t cw_add_ids(uint32_t *slots, size_t slot_count, uint8_t (*ids)[CW_ID_SIZE], size_t count,
			    size_t added, uint8_t *is_new)
{
	const size_t first = count, mask = slot_count - 1;

	for (size_t at = 0; at < added; at++) {
		const uint8_t *id = ids[first + at];
		size_t slot = first_slot(id) & mask;

		while (slots[slot] && memcmp(ids[slots[slot] - 1], id, CW_ID_SIZE))
			slot = (slot + 1) & mask;
		if (is_new)
			is_new[at] = !slots[slot];
		if (!slots[slot]) {
			memmove(ids[count], id, CW_ID_SIZE);
			slots[slot] = (uint32_t)++count;
		}
	}
	return count;
}
