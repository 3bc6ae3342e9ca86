/* Frames with any damage, in memory that ends where they do: what is wrong with them is told, and nothing is touched
 * beyond them, their chunks and the room. Only the right chunk is ever delivered, and only into its spans. */
#define _GNU_SOURCE
#include <stdlib.h>

#include "../../native/storage/decode.c"
#include "../../native/storage/deliver.c"
#include "../../native/storage/planes.c"

#define SIZE 4096

static void check(int condition)
{
	if (!condition)
		abort();
}

static const uint8_t key[32] = { 1 }, secret[CW_SECRET_SIZE] = { 2 };
static uint8_t id[CW_ID_SIZE], right[SIZE];

/* Decode the frame where nothing is to spare, sealed or not, and deliver all but the first and last 10 bytes. */
static const char *decode_one(ZSTD_DCtx *context, enum codec codec, const uint8_t *bytes, uint32_t size, uint8_t *chunk)
{
	const bool sealed = rand() % 2;
	uint32_t offset = 64, raw = SIZE, stored = size + (sealed ? CW_TAG_SIZE : 0);
	size_t longest = stored > SIZE ? (stored + 3) & ~3U : SIZE;
	uint8_t *frame = malloc(stored), *room = malloc(3 * longest), *target = calloc(1, SIZE - 20), code = (uint8_t)codec;
	struct cw_frames frames = { frame, stored, offset, 1, 0, &offset, &stored, &raw, &code, id, key,
				    sealed ? secret : NULL, room, longest };
	const struct cw_span spans[] = { { 0, 5, 0 }, { SIZE + 10, 90, (uintptr_t)target },
					 { SIZE + 100, SIZE - 110, (uintptr_t)target + 90 }, { 2 * SIZE, 5, 0 } };
	const struct cw_destination destination = { spans, 4, rand() % 2 ? getpid() : 0, -1, NULL };
	const int64_t ends[] = { 0, 1 };
	const uint64_t start = SIZE;
	const struct cw_plan plan = { ends, ends, &start, ends, &destination };
	struct cw_delivery delivery = { .plan = &plan };
	struct cw_cipher *cipher = cw_cipher_new(secret);
	const char *fault;

	memcpy(frame, bytes, size);
	check(!sealed || cw_seal(cipher, offset, frame, size, frame));
	check(cw_decode(context, &frames, rand() % 2 ? chunk : NULL, &delivery, &fault) == (fault != NULL));
	check(!delivery.error);
	for (size_t i = 0; i < SIZE - 20; i++)
		check(target[i] == (fault ? 0 : right[10 + i]));
	cw_cipher_free(cipher);
	free(frame);
	free(room);
	free(target);
	return fault;
}

/* The thread has a destination's NUMA policy while it writes there, and its own again in the end. */
static void check_policies(void)
{
	struct cw_policy local = { .mode = 4 }; /* MPOL_LOCAL */
	const struct cw_span span = { 0, 1, (uintptr_t)id };
	const struct cw_destination destination = { &span, 1, 0, -1, &local };
	const int64_t ends[] = { 0, 1 };
	const struct cw_plan plan = { ends, ends, &span.start, ends, &destination };
	struct cw_delivery delivery = { .plan = &plan };
	int before, during, after;

	check(!syscall(SYS_get_mempolicy, &before, NULL, 0UL, NULL, 0UL));
	check(cw_deliver_chunk(&delivery, 0, key, 1));
	check(!syscall(SYS_get_mempolicy, &during, NULL, 0UL, NULL, 0UL));
	cw_end_delivery(&delivery);
	check(!syscall(SYS_get_mempolicy, &after, NULL, 0UL, NULL, 0UL));
	check(during == 4 && after == before);
}

/* A frame of planes, of which `zipped` are compressed. */
static uint32_t make_frame(uint8_t *frame, const uint8_t *planes, uint32_t width, uint32_t zipped)
{
	uint32_t count = SIZE / width, end = 4 * width;

	for (uint32_t i = 0; i < width; i++) {
		uint32_t length = count;

		if (i < zipped) {
			length = (uint32_t)ZSTD_compress(frame + end, 2 * SIZE, planes + i * count, count, 1);
			check(length < count);
		} else {
			memcpy(frame + end, planes + i * count, count);
		}
		memcpy(frame + 4 * i, &length, sizeof(length));
		end += length;
	}
	return end;
}

int main(void)
{
	ZSTD_DCtx *context = ZSTD_createDCtx();
	uint8_t *planes = malloc(SIZE), *chunk = malloc(SIZE), *frame = malloc(4 * SIZE);

	check(cw_load_libcrypto("libcrypto.so.3"));
	check_policies();
	for (size_t i = 0; i < SIZE; i++)
		planes[i] = (uint8_t)(i / 64);
	for (uint32_t width = 2; width <= 4; width += 2)
		for (uint32_t zipped = 0; zipped <= width; zipped++) {
			enum codec codec = width == 2 ? PLANES_2 : PLANES_4;
			uint32_t stored = make_frame(frame, planes, width, zipped);

			for (size_t i = 0; i < SIZE; i++)
				right[i] = planes[i % width * (SIZE / width) + i / width];
			cw_chunk_id(key, right, SIZE, id);
			for (int n = 0; n < 20; n++)
				check(!decode_one(context, codec, frame, stored, chunk) &&
				      !decode_one(context, RAW, right, SIZE, chunk));
			for (uint32_t left = 0; left < stored; left += 7)
				check(decode_one(context, codec, frame, left, chunk) != NULL);
			for (int n = 0; n < 2000; n++) {
				uint8_t *byte = frame + (rand() % 2 ? rand() % (int)(4 * width + 16) : rand() % (int)stored);
				uint8_t before = *byte;

				*byte ^= (uint8_t)(1 << rand() % 8);
				decode_one(context, (enum codec)(rand() % 5), frame, stored, chunk);
				*byte = before;
			}
		}
	ZSTD_freeDCtx(context);
	free(planes);
	free(chunk);
	free(frame);
	return 0;
}
