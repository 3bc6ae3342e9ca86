/* Splits numbers into byte planes and joins them again. storage/format/compressor.py explains why.
 *
 * Each vector_ function does as many whole vectors as there are, and returns how many words that was. */
#include "planes.h"

#ifdef __x86_64__
#include <cpuid.h>
#include <immintrin.h>

static int has_vectors;

/* By hand, because target_clones needs a runtime that zig lacks. The kernel must save the YMM registers too
 * (Intel SDM, volume 1, "Detection of Intel AVX2"). */
__attribute__((constructor)) static void detect_avx2(void)
{
	unsigned a, b, c, d;

	if (!__get_cpuid(1, &a, &b, &c, &d) || !(c & bit_OSXSAVE))
		return;
	__asm__ volatile("xgetbv" : "=a"(a), "=d"(d) : "c"(0));
	has_vectors = (a & 6) == 6 && __get_cpuid_count(7, 0, &a, &b, &c, &d) && (b & bit_AVX2);
}

#define VECTOR __attribute__((target("avx2"))) static
#define LOAD(from) _mm256_loadu_si256((const __m256i *)(from))
#define STORE(to, value) _mm256_storeu_si256((__m256i *)(to), value)

/* AVX2 shuffles within the halves of a register. So the low half gets the first 16 of 32 words, and the high half the
 * others, and then both are treated alike. */
VECTOR __m256i load_halves(const void *low, const void *high)
{
	return _mm256_inserti128_si256(_mm256_castsi128_si256(_mm_loadu_si128(low)), _mm_loadu_si128(high), 1);
}

VECTOR void store_halves(void *low, void *high, __m256i first, __m256i second)
{
	STORE(low, _mm256_permute2x128_si256(first, second, 0x20));
	STORE(high, _mm256_permute2x128_si256(first, second, 0x31));
}

VECTOR size_t vector_split_2(const uint16_t *words, uint8_t *planes, size_t n)
{
	const __m256i order =
		_mm256_broadcastsi128_si256(_mm_setr_epi8(0, 2, 4, 6, 8, 10, 12, 14, 1, 3, 5, 7, 9, 11, 13, 15));
	size_t i;

	for (i = 0; i + 32 <= n; i += 32) {
		__m256i a = _mm256_shuffle_epi8(load_halves(words + i, words + i + 16), order);
		__m256i b = _mm256_shuffle_epi8(load_halves(words + i + 8, words + i + 24), order);

		STORE(planes + i, _mm256_unpacklo_epi64(a, b));
		STORE(planes + n + i, _mm256_unpackhi_epi64(a, b));
	}
	return i;
}

VECTOR size_t vector_split_4(const uint32_t *words, uint8_t *planes, size_t n)
{
	const __m256i order =
		_mm256_broadcastsi128_si256(_mm_setr_epi8(0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15));
	size_t i;

	for (i = 0; i + 32 <= n; i += 32) {
		__m256i a = _mm256_shuffle_epi8(load_halves(words + i, words + i + 16), order);
		__m256i b = _mm256_shuffle_epi8(load_halves(words + i + 4, words + i + 20), order);
		__m256i c = _mm256_shuffle_epi8(load_halves(words + i + 8, words + i + 24), order);
		__m256i d = _mm256_shuffle_epi8(load_halves(words + i + 12, words + i + 28), order);
		__m256i low_ab = _mm256_unpacklo_epi32(a, b), high_ab = _mm256_unpackhi_epi32(a, b);
		__m256i low_cd = _mm256_unpacklo_epi32(c, d), high_cd = _mm256_unpackhi_epi32(c, d);

		STORE(planes + i, _mm256_unpacklo_epi64(low_ab, low_cd));
		STORE(planes + n + i, _mm256_unpackhi_epi64(low_ab, low_cd));
		STORE(planes + 2 * n + i, _mm256_unpacklo_epi64(high_ab, high_cd));
		STORE(planes + 3 * n + i, _mm256_unpackhi_epi64(high_ab, high_cd));
	}
	return i;
}

VECTOR size_t vector_join_2(uint16_t *words, const uint8_t *lowest, const uint8_t *highest, size_t n)
{
	size_t i;

	for (i = 0; i + 32 <= n; i += 32) {
		__m256i a = LOAD(lowest + i), b = LOAD(highest + i);

		store_halves(words + i, words + i + 16, _mm256_unpacklo_epi8(a, b), _mm256_unpackhi_epi8(a, b));
	}
	return i;
}

VECTOR size_t vector_join_4(uint32_t *words, const uint8_t *lowest, const uint8_t *second, const uint8_t *third,
			    const uint8_t *highest, size_t n)
{
	size_t i;

	for (i = 0; i + 32 <= n; i += 32) {
		__m256i a = LOAD(lowest + i), b = LOAD(second + i), c = LOAD(third + i), d = LOAD(highest + i);
		__m256i low = _mm256_unpacklo_epi8(a, b), high = _mm256_unpacklo_epi8(c, d);

		store_halves(words + i, words + i + 16, _mm256_unpacklo_epi16(low, high), _mm256_unpackhi_epi16(low, high));
		low = _mm256_unpackhi_epi8(a, b), high = _mm256_unpackhi_epi8(c, d);
		store_halves(words + i + 8, words + i + 24, _mm256_unpacklo_epi16(low, high),
			     _mm256_unpackhi_epi16(low, high));
	}
	return i;
}
#else
#include <arm_neon.h>

/* Every arm64 CPU has NEON, whose loads and stores can interleave. */
static const int has_vectors = 1;

static size_t vector_split_2(const uint16_t *words, uint8_t *planes, size_t n)
{
	size_t i;

	for (i = 0; i + 16 <= n; i += 16) {
		uint8x16x2_t bytes = vld2q_u8((const uint8_t *)(words + i));

		vst1q_u8(planes + i, bytes.val[0]);
		vst1q_u8(planes + n + i, bytes.val[1]);
	}
	return i;
}

static size_t vector_split_4(const uint32_t *words, uint8_t *planes, size_t n)
{
	size_t i;

	for (i = 0; i + 16 <= n; i += 16) {
		uint8x16x4_t bytes = vld4q_u8((const uint8_t *)(words + i));

		vst1q_u8(planes + i, bytes.val[0]);
		vst1q_u8(planes + n + i, bytes.val[1]);
		vst1q_u8(planes + 2 * n + i, bytes.val[2]);
		vst1q_u8(planes + 3 * n + i, bytes.val[3]);
	}
	return i;
}

static size_t vector_join_2(uint16_t *words, const uint8_t *lowest, const uint8_t *highest, size_t n)
{
	size_t i;

	for (i = 0; i + 16 <= n; i += 16) {
		uint8x16x2_t bytes = { { vld1q_u8(lowest + i), vld1q_u8(highest + i) } };

		vst2q_u8((uint8_t *)(words + i), bytes);
	}
	return i;
}

static size_t vector_join_4(uint32_t *words, const uint8_t *lowest, const uint8_t *second, const uint8_t *third,
			    const uint8_t *highest, size_t n)
{
	size_t i;

	for (i = 0; i + 16 <= n; i += 16) {
		uint8x16x4_t bytes = { { vld1q_u8(lowest + i), vld1q_u8(second + i), vld1q_u8(third + i),
					 vld1q_u8(highest + i) } };

		vst4q_u8((uint8_t *)(words + i), bytes);
	}
	return i;
}
#endif

void cw_split_2(const uint16_t *restrict words, uint8_t *restrict planes, size_t n)
{
	for (size_t i = has_vectors ? vector_split_2(words, planes, n) : 0; i < n; i++) {
		planes[i] = (uint8_t)words[i];
		planes[n + i] = (uint8_t)(words[i] >> 8);
	}
}

void cw_split_4(const uint32_t *restrict words, uint8_t *restrict planes, size_t n)
{
	uint8_t *second = planes + n, *third = second + n, *highest = third + n;

	for (size_t i = has_vectors ? vector_split_4(words, planes, n) : 0; i < n; i++) {
		planes[i] = (uint8_t)words[i];
		second[i] = (uint8_t)(words[i] >> 8);
		third[i] = (uint8_t)(words[i] >> 16);
		highest[i] = (uint8_t)(words[i] >> 24);
	}
}

void cw_join_2(uint16_t *restrict words, const uint8_t *restrict lowest, const uint8_t *restrict highest, size_t n)
{
	for (size_t i = has_vectors ? vector_join_2(words, lowest, highest, n) : 0; i < n; i++)
		words[i] = (uint16_t)(lowest[i] | highest[i] << 8);
}

void cw_join_4(uint32_t *restrict words, const uint8_t *restrict lowest, const uint8_t *restrict second,
	       const uint8_t *restrict third, const uint8_t *restrict highest, size_t n)
{
	for (size_t i = has_vectors ? vector_join_4(words, lowest, second, third, highest, n) : 0; i < n; i++)
		words[i] = lowest[i] | (uint32_t)second[i] << 8 | (uint32_t)third[i] << 16 |
			   (uint32_t)highest[i] << 24;
}
