/* Cuts pages into chunks, and computes their ids. storage/format/chunker.py has the rules. */
#include <stdbool.h>
#include <string.h>

#include "entry.h"
#include "export.h"

#define PAGE 4096
#define WORDS (PAGE / 8)
/* One word out of each 512 bytes, off the word where headers and length fields like to sit. */
#define SAMPLE_OFFSET 5
#define SAMPLE_STRIDE 64
#define MULTIPLIER 0x9E3779B97F4A7C15

/* EXTENT and ZERO in storage/format/manifest.py */
struct cw_extent {
	uint64_t start;
	uint32_t pages, chunk;
};
#define ZERO UINT32_MAX

struct cw_run {
	uint64_t start, size;
};

/* What lasts from one buffer of a stream to the next. Sizes are in pages. */
struct cw_chunker {
	uint64_t seed, average, maximum;
	/* The unfinished chunk: its address, its length, and room for `maximum` pages. */
	uint64_t start, pages;
	uint8_t *carry;
};

enum page { DATA, LAST_OF_CHUNK, ALL_ZERO };

static enum page classify(const struct cw_chunker *chunker, const uint64_t *words)
{
	uint64_t mix = chunker->seed, any = 0;

	for (size_t i = SAMPLE_OFFSET; i < WORDS; i += SAMPLE_STRIDE) {
		any |= words[i];
		mix = (mix ^ words[i]) * MULTIPLIER;
		mix ^= mix >> 32;
	}
	if (any)
		return mix & (chunker->average - 1) ? DATA : LAST_OF_CHUNK;
	/* Pages whose samples are all zero have equal mixes: a cut after each would shred sparse memory. */
	return words[0] || memcmp(words, words + 1, PAGE - 8) ? DATA : ALL_ZERO;
}

/* Divide the pages of `runs` into chunks and runs of zero pages, and return how many extents that makes.
 *
 * The pages lie back to back in `buffer`, behind room for `maximum` pages, where the unfinished chunk of the call
 * before is put. Unless this is the `last` call, an unfinished chunk is kept for the next. `extents` and `entries`,
 * which lists the chunks without their ids, need one element more than there are pages. */
CW_EXPORT size_t cw_cut(struct cw_chunker *chunker, uint8_t *buffer, const struct cw_run *runs, size_t count,
			bool last, struct cw_extent *extents, struct cw_entry *entries, size_t *chunks)
{
	size_t at = chunker->maximum * PAGE, found = 0, offset = at - chunker->pages * PAGE;
	bool open = chunker->pages;

	if (open) {
		memcpy(buffer + offset, chunker->carry, chunker->pages * PAGE);
		extents[found++] = (struct cw_extent){ chunker->start, (uint32_t)chunker->pages, 0 };
	}
	for (const struct cw_run *run = runs; run < runs + count; run++) {
		for (uint64_t done = 0; done < run->size; done += PAGE, at += PAGE) {
			enum page page = classify(chunker, (const uint64_t *)(buffer + at));
			struct cw_extent next = { run->start + done, 0, page == ALL_ZERO ? ZERO : 0 };
			struct cw_extent *extent = open ? &extents[found - 1] : NULL;

			if (!extent || extent->chunk != next.chunk ||
			    extent->start + (uint64_t)extent->pages * PAGE != next.start)
				*(extent = &extents[found++]) = next;
			extent->pages++;
			open = page == ALL_ZERO || (page == DATA && extent->pages < chunker->maximum);
		}
	}
	chunker->pages = 0;
	if (open && !last && extents[found - 1].chunk != ZERO) {
		chunker->start = extents[--found].start;
		chunker->pages = extents[found].pages;
		memcpy(chunker->carry, buffer + at - chunker->pages * PAGE, chunker->pages * PAGE);
	}
	*chunks = 0;
	for (size_t i = 0; i < found; offset += (size_t)extents[i++].pages * PAGE)
		if (extents[i].chunk != ZERO)
			entries[(*chunks)++] = (struct cw_entry){ .offset = offset, .raw = extents[i].pages * PAGE };
	return found;
}

/* Give each entry its chunk's id. Returns false if the hash function failed. */
CW_EXPORT bool cw_hash(const uint8_t key[32], const uint8_t *buffer, struct cw_entry *entries, size_t count)
{
	static const uint8_t none[CW_ID_SIZE];

	for (struct cw_entry *entry = entries; entry < entries + count; entry++) {
		cw_chunk_id(key, buffer + entry->offset, entry->raw, entry->id);
		if (!memcmp(entry->id, none, CW_ID_SIZE))
			return false;
	}
	return true;
}
