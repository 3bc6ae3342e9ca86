/* Random streams of many kinds of pages go through cutting, hashing, compressing and sealing, in memory that ends where
 * the data does. Every page is accounted for, and every frame opens to its chunk. */
#include <assert.h>

#include "../../native/storage/cut.c"
#include "../../native/storage/encode.c"
#include "../../native/storage/planes.c"

#define PAGES 48

static const uint8_t secret[CW_SECRET_SIZE] = { 7 };
static size_t codecs_seen[4], lower_planes_compressed;

static void make_page(uint8_t *page, int kind)
{
	for (size_t i = 0; i < PAGE; i++) {
		int exponent = (kind == 3 && i % 4 == 3) || (kind == 4 && i % 2);

		page[i] = (uint8_t)(kind == 0 ? 0 : kind == 1 ? "some text "[i % 10] : exponent ? 60 + rand() % 8 : rand());
	}
	if (kind >= 3 && rand() % 2)
		memset(page + rand() % 2 * 512, 0, (size_t)rand() % 512);
	if (kind == 0 && rand() % 4 == 0)
		page[rand() % PAGE] = 1;
}

/* Decode as docs/internals/repository.md says. */
static void check_frame(const uint8_t *frame, const struct cw_entry *entry)
{
	uint8_t *chunk = malloc(entry->raw), *planes = malloc(entry->raw), id[CW_ID_SIZE];
	size_t width = width_of(entry->codec), count = entry->raw / width, head = width > 1 ? 4 * width : 0;

	for (size_t i = 0; i < width; i++) {
		uint32_t length = entry->stored;

		if (width > 1)
			memcpy(&length, frame + 4 * i, 4);
		if (length == count)
			memcpy(planes + i * count, frame + head, count);
		else
			assert(ZSTD_decompress(planes + i * count, count, frame + head, length) == count);
		lower_planes_compressed += i + 1 < width && length < count;
		head += length;
	}
	assert(head == entry->stored);
	for (size_t i = 0; i < entry->raw; i++)
		chunk[i] = planes[i % width * count + i / width];
	cw_chunk_id(secret, chunk, entry->raw, id);
	assert(!memcmp(id, entry->id, CW_ID_SIZE));
	codecs_seen[entry->codec]++;
	free(chunk), free(planes);
}

static void store(struct cw_encoder *encoder, uint8_t *buffer, struct cw_entry *entries, size_t count)
{
	struct cw_cipher *cipher = cw_cipher_new(secret);
	size_t size = 1, at = 1;
	uint8_t *pack;

	assert(cw_hash(secret, buffer, entries, count) && cw_encode(encoder, buffer, entries, count, rand() % 3));
	for (size_t i = 0; i < count; i++)
		size += entries[i].stored + CW_TAG_SIZE;
	assert(cw_fill_pack(secret, buffer, entries, count, pack = malloc(size), at));
	for (size_t i = 0; i < count; at += entries[i++].stored + CW_TAG_SIZE) {
		assert(entries[i].stored <= entries[i].raw);
		assert(cw_open(cipher, at, pack + at, entries[i].stored + CW_TAG_SIZE, pack + at));
		check_frame(pack + at, &entries[i]);
	}
	free(pack);
	cw_cipher_free(cipher);
}

int main(void)
{
	assert(cw_load_libcrypto("libcrypto.so.3"));
	for (int stream = 0; stream < 60; stream++) {
		size_t average = 1u << stream % 4, maximum = average + (size_t)rand() % 9, read = 0, covered = 0;
		struct cw_chunker chunker = { (uint64_t)rand(), average, maximum, 0, 0, malloc(maximum * PAGE) };
		struct cw_encoder *encoder = cw_encoder_new();
		uint64_t address = 0;
		int kind = 0;

		while (read < PAGES) {
			size_t pages = 1 + (size_t)rand() % 12, found, chunks;
			uint8_t *buffer = malloc((maximum + pages) * PAGE);
			struct cw_run *runs = malloc(pages * sizeof(*runs));
			struct cw_extent *extents = malloc((pages + 1) * sizeof(*extents));
			struct cw_entry *entries = malloc((pages + 1) * sizeof(*entries));

			for (size_t i = 0; i < pages; i++, address += rand() % 8 ? PAGE : 3 * PAGE) {
				runs[i] = (struct cw_run){ address, PAGE };
				make_page(buffer + (maximum + i) * PAGE, kind = rand() % 4 ? kind : rand() % 5);
			}
			read += pages;
			found = cw_cut(&chunker, buffer, runs, pages, read >= PAGES, extents, entries, &chunks);
			for (size_t i = 0; i < found; i++)
				covered += extents[i].pages;
			assert(covered + chunker.pages == read);
			store(encoder, buffer, entries, chunks);
			free(buffer), free(runs), free(extents), free(entries);
		}
		assert(covered == read);
		free(chunker.carry);
		cw_encoder_free(encoder);
	}
	assert(codecs_seen[RAW] && codecs_seen[ZSTD] && codecs_seen[PLANES_2] && codecs_seen[PLANES_4]);
	assert(lower_planes_compressed);
	return 0;
}
