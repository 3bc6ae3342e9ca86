/* Splits numbers into byte planes and joins them again. storage/planes.py explains why. */
#include "planes.h"

/* Compiled twice; the loader picks the version for the CPU. */
#define EXPORT __attribute__((visibility("default"), target_clones("avx2", "default")))

EXPORT void cw_split_2(const uint16_t *restrict words, uint8_t *restrict planes, size_t n)
{
	for (size_t i = 0; i < n; i++) {
		planes[i] = (uint8_t)words[i];
		planes[n + i] = (uint8_t)(words[i] >> 8);
	}
}

EXPORT void cw_split_4(const uint32_t *restrict words, uint8_t *restrict planes, size_t n)
{
	uint8_t *restrict second = planes + n, *restrict third = second + n, *restrict highest = third + n;

	for (size_t i = 0; i < n; i++) {
		planes[i] = (uint8_t)words[i];
		second[i] = (uint8_t)(words[i] >> 8);
		third[i] = (uint8_t)(words[i] >> 16);
		highest[i] = (uint8_t)(words[i] >> 24);
	}
}

EXPORT void cw_join_2(uint16_t *restrict words, const uint8_t *restrict lowest, const uint8_t *restrict highest,
		      size_t n)
{
	for (size_t i = 0; i < n; i++)
		words[i] = (uint16_t)(lowest[i] | highest[i] << 8);
}

EXPORT void cw_join_4(uint32_t *restrict words, const uint8_t *restrict lowest, const uint8_t *restrict second,
		      const uint8_t *restrict third, const uint8_t *restrict highest, size_t n)
{
	for (size_t i = 0; i < n; i++)
		words[i] = lowest[i] | (uint32_t)second[i] << 8 | (uint32_t)third[i] << 16 |
			   (uint32_t)highest[i] << 24;
}
