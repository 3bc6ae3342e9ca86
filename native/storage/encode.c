/* Chooses a codec for each chunk, compresses it, and puts it into a pack. docs/internals/repository.md describes the
 * format, and storage/format/compressor.py why numbers are stored as byte planes. */
#include <stdlib.h>
#include <string.h>
#include <zstd.h>

#include "cipher.h"
#include "entry.h"
#include "export.h"
#include "planes.h"

/* The bytes from the middle of a chunk that are compressed on trial, to choose the codec. One page. */
#define SAMPLE 4096
/* A sample that shrinks to this share is text, code or a table: floating-point numbers never do. */
#define NON_NUMERIC_RATIO 0.6
/* A chunk whose ratio is this close to the previous chunk's counts as part of the same tensor. */
#define RATIO_TOLERANCE 0.02
/* A chunk is stored compressed only if it shrinks to this share or less. */
#define MAX_USEFUL_RATIO 0.97

/* CompressionEffort in storage/format/compression.py */
enum effort { LEAST, USUAL, MOST };

/* The ways of using zstd. Each has its own context, since changing parameters costs more than a sample. */
enum method {
	QUICK,
	THOROUGH,
	/* Only finds repeated strings: a quick test whether a sample has any. */
	REPEATS,
	/* Only Huffman coding, for exponents, which repeat only by chance. */
	HUFFMAN,
	METHODS
};

struct cw_encoder {
	ZSTD_CCtx *contexts[METHODS];
	/* Room for the planes of a chunk, and for zstd's output. */
	uint8_t *planes, *packed;
	size_t capacity;
	bool failed;
	/* The previous chunk's codec, and the share of its size that zstd's output had. The next chunk is often part
	 * of the same tensor, so this codec is tried first. */
	enum codec codec;
	double share;
};

CW_EXPORT void cw_encoder_free(struct cw_encoder *encoder)
{
	for (size_t i = 0; i < METHODS; i++)
		ZSTD_freeCCtx(encoder->contexts[i]);
	free(encoder->planes);
	free(encoder);
}

/* Returns NULL if memory runs out. */
CW_EXPORT struct cw_encoder *cw_encoder_new(void)
{
	/* ZSTD_c_literalCompressionMode and ZSTD_ps_enable, which zstd.h offers only for static linking. */
	const int literals = 1002, compressed = 1;
	const int levels[METHODS] = { [QUICK] = 1, [THOROUGH] = 6, [REPEATS] = -5, [HUFFMAN] = -(1 << 17) };
	struct cw_encoder *encoder = calloc(1, sizeof(*encoder));

	if (!encoder)
		return NULL;
	for (size_t i = 0; i < METHODS; i++) {
		if (!(encoder->contexts[i] = ZSTD_createCCtx())) {
			cw_encoder_free(encoder);
			return NULL;
		}
		ZSTD_CCtx_setParameter(encoder->contexts[i], ZSTD_c_compressionLevel, levels[i]);
	}
	/* Shorter strings than this level looks for by default: a heap shrinks by 1 % more, in the same time. */
	ZSTD_CCtx_setParameter(encoder->contexts[QUICK], ZSTD_c_minMatch, 5);
	/* The lowest level skips the search for strings, but by default Huffman coding too. */
	ZSTD_CCtx_setParameter(encoder->contexts[HUFFMAN], (ZSTD_cParameter)literals, compressed);
	return encoder;
}

static bool make_room(struct cw_encoder *encoder, size_t size)
{
	if (size <= encoder->capacity)
		return true;
	free(encoder->planes);
	encoder->capacity = 0;
	if (!(encoder->planes = aligned_alloc(SAMPLE, size + (ZSTD_compressBound(size) / SAMPLE + 1) * SAMPLE)))
		return false;
	encoder->packed = encoder->planes + size;
	encoder->capacity = size;
	return true;
}

/* Compress into `packed`, and return the length. */
static size_t zip(struct cw_encoder *encoder, enum method method, const uint8_t *data, size_t size)
{
	size_t length = ZSTD_compress2(encoder->contexts[method], encoder->packed, ZSTD_compressBound(size), data, size);

	encoder->failed |= ZSTD_isError(length);
	return ZSTD_isError(length) ? size : length;
}

/* The share of a sample that is left when it is compressed, at most 1. */
static double ratio(struct cw_encoder *encoder, enum method method, const uint8_t *sample, size_t size)
{
	uint8_t packed[ZSTD_COMPRESSBOUND(SAMPLE)];
	size_t length = ZSTD_compress2(encoder->contexts[method], packed, sizeof(packed), sample, size);

	return length < size ? (double)length / (double)size : 1;
}

/* The same for one byte of each number of the sample. */
static double plane_ratio(struct cw_encoder *encoder, const uint8_t *sample, size_t place, size_t width)
{
	uint8_t plane[SAMPLE];

	for (size_t i = 0; i < SAMPLE / width; i++)
		plane[i] = sample[i * width + place];
	return ratio(encoder, HUFFMAN, plane, SAMPLE / width);
}

static size_t width_of(enum codec codec)
{
	return codec == PLANES_4 ? 4 : codec == PLANES_2 ? 2 : 1;
}

/* The codec that compresses the sample best. */
static enum codec choose(struct cw_encoder *encoder, const uint8_t *sample, enum effort effort)
{
	double second, last, whole;

	if (effort == LEAST) {
		/* Tensors have no repeats, and that test takes a fifth of the time. */
		if (ratio(encoder, REPEATS, sample, SAMPLE) == 1)
			return RAW;
		return ratio(encoder, QUICK, sample, SAMPLE) <= NON_NUMERIC_RATIO ? ZSTD : RAW;
	}
	/* Exponents are in the highest byte: the last of four, and in half precision also the second. */
	second = plane_ratio(encoder, sample, 1, 4);
	last = plane_ratio(encoder, sample, 3, 4);
	if (second > MAX_USEFUL_RATIO && ratio(encoder, REPEATS, sample, SAMPLE) == 1)
		whole = 1; /* no need to try, which takes 5 times as long: only the last plane can shrink */
	else
		whole = ratio(encoder, QUICK, sample, SAMPLE);
	if (whole <= NON_NUMERIC_RATIO || whole <= (2 + second + last) / 4)
		return whole <= MAX_USEFUL_RATIO ? ZSTD : RAW;
	return second <= MAX_USEFUL_RATIO ? PLANES_2 : PLANES_4;
}

/* Compress the whole chunk or, with byte planes, only the highest bytes. Returns the length of zstd's output. */
static size_t compress(struct cw_encoder *encoder, enum codec codec, const uint8_t *chunk, size_t size,
		       enum effort effort)
{
	size_t count = size / width_of(codec);

	if (codec == RAW)
		return size;
	if (codec == ZSTD)
		return zip(encoder, effort == MOST ? THOROUGH : QUICK, chunk, size);
	if (codec == PLANES_2)
		cw_split_2((const uint16_t *)chunk, encoder->planes, count);
	else
		cw_split_4((const uint32_t *)chunk, encoder->planes, count);
	return zip(encoder, HUFFMAN, encoder->planes + size - count, count);
}

/* Whether the previous chunk's codec, which leaves `share` of this chunk, suits it too. */
static bool resembles_previous(struct cw_encoder *encoder, const uint8_t *sample, double share)
{
	size_t width = width_of(encoder->codec);

	if (encoder->codec == ZSTD)
		return share <= NON_NUMERIC_RATIO;
	/* With another width, or other data than numbers, the lower half has no random fractions. */
	return share - encoder->share <= RATIO_TOLERANCE && encoder->share - share <= RATIO_TOLERANCE &&
	       plane_ratio(encoder, sample, width / 2 - 1, width) > MAX_USEFUL_RATIO;
}

/* Whether a plane, which is a multiple of 128 bytes, has eight times as many zeros as random bytes have. */
static bool has_many_zeros(const uint8_t *plane, size_t count)
{
	size_t zeros = 0;

	for (size_t at = 0; at < count; at += 128) {
		uint8_t here = 0; /* of one byte, so that a vector holds many */

		for (size_t i = 0; i < 128; i++)
			here += !plane[at + i];
		zeros += here;
	}
	return zeros > count / 32;
}

/* Write the sizes of a frame's planes, and all planes but the highest. Returns where that one goes.
 *
 * Fractions are random, except in a tensor with zeros, such as the gradients of units that never fire. */
static uint8_t *write_lower_planes(struct cw_encoder *encoder, uint8_t *frame, size_t width, size_t count,
				   uint32_t highest)
{
	const bool sparse = has_many_zeros(encoder->planes, count);
	uint8_t *end = frame + 4 * width;

	for (size_t i = 0; i + 1 < width; i++) {
		const uint8_t *plane = encoder->planes + i * count;
		size_t length = sparse ? ZSTD_compress2(encoder->contexts[QUICK], end, count, plane, count) : count;

		if (length >= count) /* also an error, which says that there is no room */
			memcpy(end, plane, length = count);
		memcpy(frame + 4 * i, &(uint32_t){ (uint32_t)length }, 4);
		end += length;
	}
	memcpy(frame + 4 * (width - 1), &highest, 4);
	return end;
}

/* Replace a chunk by its frame, which is never longer. */
static void encode(struct cw_encoder *encoder, uint8_t *chunk, struct cw_entry *entry, enum effort effort)
{
	const size_t size = entry->raw;
	const uint8_t *sample = chunk + (size - SAMPLE) / 2;
	const bool tried = effort == USUAL && encoder->codec != RAW;
	size_t length = tried ? compress(encoder, encoder->codec, chunk, size, effort) : size, width, count;
	uint8_t *end = chunk;

	if (!tried || !resembles_previous(encoder, sample, (double)length / (double)size)) {
		enum codec chosen = choose(encoder, sample, effort);

		if (!tried || chosen != encoder->codec)
			length = compress(encoder, chosen, chunk, size, effort);
		encoder->codec = chosen;
	}
	encoder->share = (double)length / (double)size;
	width = width_of(encoder->codec);
	count = size / width;
	if ((double)count - (double)length < (1 - MAX_USEFUL_RATIO) * (double)size) {
		entry->codec = RAW;
		entry->stored = entry->raw;
		return;
	}
	if (encoder->codec != ZSTD)
		end = write_lower_planes(encoder, chunk, width, count, (uint32_t)length);
	memcpy(end, encoder->packed, length);
	entry->codec = (uint8_t)encoder->codec;
	entry->stored = (uint32_t)((size_t)(end - chunk) + length);
}

/* Compress the chunks of `entries` where they lie in `buffer`, and note each one's codec and stored size. Chunks are
 * whole pages. Returns false if memory runs out. */
CW_EXPORT bool cw_encode(struct cw_encoder *encoder, uint8_t *buffer, struct cw_entry *entries, size_t count,
			 enum effort effort)
{
	for (struct cw_entry *entry = entries; entry < entries + count; entry++) {
		if (!make_room(encoder, entry->raw))
			return false;
		encode(encoder, buffer + entry->offset, entry, effort);
	}
	return !encoder->failed;
}

/* Write the frames of `entries` from `buffer` to `pack`, back to back from offset `at`, and encrypt them on the way
 * unless `secret` is NULL. Returns false if OpenSSL fails. */
CW_EXPORT bool cw_fill_pack(const uint8_t *secret, const uint8_t *buffer, const struct cw_entry *entries,
			    size_t count, uint8_t *pack, size_t at)
{
	struct cw_cipher *cipher = secret ? cw_cipher_new(secret) : NULL;
	bool good = cipher || !secret;

	for (const struct cw_entry *entry = entries; good && entry < entries + count; entry++) {
		if (cipher)
			good = cw_seal(cipher, at, buffer + entry->offset, entry->stored, pack + at);
		else
			memcpy(pack + at, buffer + entry->offset, entry->stored);
		at += entry->stored + (cipher ? CW_TAG_SIZE : 0);
	}
	cw_cipher_free(cipher);
	return good;
}
