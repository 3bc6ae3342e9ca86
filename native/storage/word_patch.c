/* Finds and applies the changes between two versions of an array of words. tensors/patches.py has the format.
 *
 * A change is the number of unchanged words before it, and the zigzag difference of the two bit patterns. Both are kept
 * in byte planes: plane p begins at planes + p * stride; four planes for the gaps, then one for each byte of a word. */
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include "export.h"

#ifdef __x86_64__
#include <emmintrin.h>
#endif

#define LINE 64
#define GAP_PLANES 4
#define INLINE static inline __attribute__((always_inline))

/* By memcpy, because a tensor in a file need not be aligned. Both architectures are little-endian. */
INLINE uint64_t load(const uint8_t *from, size_t width)
{
	uint64_t word = 0;

	memcpy(&word, from, width);
	return word;
}

/* Returns a mask with bit i set if a word begins at byte i, and differs. */
INLINE uint64_t changed_words(const uint8_t *a, const uint8_t *b, size_t size, size_t width)
{
	uint64_t mask = 0;

#ifdef __x86_64__
	if (size == LINE) {
		for (size_t at = 0; at < LINE; at += 16) {
			__m128i same = _mm_cmpeq_epi8(_mm_loadu_si128((const __m128i *)(a + at)),
						      _mm_loadu_si128((const __m128i *)(b + at)));

			mask |= (uint64_t)_mm_movemask_epi8(same) << at;
		}
		mask = ~mask;
		for (size_t shift = 1; shift < width; shift *= 2)
			mask |= mask >> shift;
		return mask & UINT64_MAX / ((1u << width) - 1);
	}
#endif
	if (memcmp(a, b, size))
		for (size_t at = 0; at < size; at += width)
			mask |= (uint64_t)(load(a + at, width) != load(b + at, width)) << at;
	return mask;
}

INLINE size_t find(uint8_t *restrict old, const uint8_t *restrict new, size_t words, uint8_t *restrict planes,
		   size_t stride, size_t width)
{
	size_t count = 0, next = 0, size = words * width;

	for (size_t line = 0; line < size; line += LINE) {
		uint64_t mask = changed_words(old + line, new + line, size - line < LINE ? size - line : LINE, width);

		for (; mask; mask &= mask - 1, count++) {
			size_t at = line + (size_t)__builtin_ctzll(mask), gap = at / width - next;
			uint64_t difference = load(new + at, width) - load(old + at, width);
			uint64_t zigzag = difference << 1 ^ -(difference >> (8 * width - 1) & 1);

			for (size_t p = 0; p < GAP_PLANES; p++)
				planes[p * stride + count] = (uint8_t)(gap >> 8 * p);
			for (size_t p = 0; p < width; p++)
				planes[(GAP_PLANES + p) * stride + count] = (uint8_t)(zigzag >> 8 * p);
			memcpy(old + at, new + at, width);
			next += gap + 1;
		}
	}
	return count;
}

INLINE bool apply(uint8_t *restrict data, size_t words, const uint8_t *restrict planes, size_t count, size_t width)
{
	size_t at = 0;

	for (size_t i = 0; i < count; i++, at++) {
		uint64_t zigzag = 0, word;

		for (size_t p = 0; p < GAP_PLANES; p++)
			at += (size_t)planes[p * count + i] << 8 * p;
		if (at >= words)
			return false;
		for (size_t p = 0; p < width; p++)
			zigzag |= (uint64_t)planes[(GAP_PLANES + p) * count + i] << 8 * p;
		word = load(data + at * width, width) + (zigzag >> 1 ^ -(zigzag & 1));
		memcpy(data + at * width, &word, width);
	}
	return true;
}

/* A constant width lets the compiler unroll each loop. */
#define FOR_WIDTH(function, ...)                                                          \
	(width == 1 ? function(__VA_ARGS__, 1) : width == 2 ? function(__VA_ARGS__, 2) : \
	 width == 4 ? function(__VA_ARGS__, 4) : function(__VA_ARGS__, 8))

/* Makes `old` equal to `new`, writes the changes to the planes, and returns their number. The width is 1, 2, 4 or 8;
 * `words` is at most `stride`, and below 2^32. */
CW_EXPORT size_t cw_find_changes(uint8_t *old, const uint8_t *new, size_t words, size_t width, uint8_t *planes,
				 size_t stride)
{
	return FOR_WIDTH(find, old, new, words, planes, stride);
}

/* Applies `count` changes, whose planes have the stride `count`. Returns false at one that lies behind the end. */
CW_EXPORT bool cw_apply_changes(uint8_t *data, size_t words, size_t width, const uint8_t *planes, size_t count)
{
	return FOR_WIDTH(apply, data, words, planes, count);
}
