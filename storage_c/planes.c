/* Splits numbers into byte planes and joins them again. storage/format/byte_planes.py explains why. */
#include "planes.h"

#define LOOP static inline __attribute__((always_inline))
#define VISIBLE __attribute__((visibility("default")))

#ifdef __x86_64__
#include <cpuid.h>

static int has_avx2;

/* By hand, because target_clones needs a runtime that zig lacks. The kernel must save the YMM registers too
 * (Intel SDM, volume 1, "Detection of Intel AVX2"). */
__attribute__((constructor)) static void detect_avx2(void)
{
	unsigned a, b, c, d;

	if (!__get_cpuid(1, &a, &b, &c, &d) || !(c & bit_OSXSAVE))
		return;
	__asm__ volatile("xgetbv" : "=a"(a), "=d"(d) : "c"(0));
	has_avx2 = (a & 6) == 6 && __get_cpuid_count(7, 0, &a, &b, &c, &d) && (b & bit_AVX2);
}

/* Compiles a loop twice, and exports a function that picks the version for the CPU. */
#define EXPORT(loop, arguments, ...) \
	__attribute__((target("avx2"))) static void loop##_avx2(__VA_ARGS__) { loop arguments; } \
	VISIBLE void cw_##loop(__VA_ARGS__) { has_avx2 ? loop##_avx2 arguments : loop arguments; }
#else
#define EXPORT(loop, arguments, ...) VISIBLE void cw_##loop(__VA_ARGS__) { loop arguments; }
#endif

LOOP void split_2(const uint16_t *restrict words, uint8_t *restrict planes, size_t n)
{
	for (size_t i = 0; i < n; i++) {
		planes[i] = (uint8_t)words[i];
		planes[n + i] = (uint8_t)(words[i] >> 8);
	}
}

LOOP void split_4(const uint32_t *restrict words, uint8_t *restrict planes, size_t n)
{
	uint8_t *restrict second = planes + n, *restrict third = second + n, *restrict highest = third + n;

	for (size_t i = 0; i < n; i++) {
		planes[i] = (uint8_t)words[i];
		second[i] = (uint8_t)(words[i] >> 8);
		third[i] = (uint8_t)(words[i] >> 16);
		highest[i] = (uint8_t)(words[i] >> 24);
	}
}

LOOP void join_2(uint16_t *restrict words, const uint8_t *restrict lowest, const uint8_t *restrict highest,
		 size_t n)
{
	for (size_t i = 0; i < n; i++)
		words[i] = (uint16_t)(lowest[i] | highest[i] << 8);
}

LOOP void join_4(uint32_t *restrict words, const uint8_t *restrict lowest, const uint8_t *restrict second,
		 const uint8_t *restrict third, const uint8_t *restrict highest, size_t n)
{
	for (size_t i = 0; i < n; i++)
		words[i] = lowest[i] | (uint32_t)second[i] << 8 | (uint32_t)third[i] << 16 |
			   (uint32_t)highest[i] << 24;
}

EXPORT(split_2, (w, p, n), const uint16_t *restrict w, uint8_t *restrict p, size_t n)
EXPORT(split_4, (w, p, n), const uint32_t *restrict w, uint8_t *restrict p, size_t n)
EXPORT(join_2, (w, a, b, n), uint16_t *restrict w, const uint8_t *restrict a, const uint8_t *restrict b, size_t n)
EXPORT(join_4, (w, a, b, c, d, n), uint32_t *restrict w, const uint8_t *restrict a, const uint8_t *restrict b,
       const uint8_t *restrict c, const uint8_t *restrict d, size_t n)
