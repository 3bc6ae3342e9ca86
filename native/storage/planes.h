/* Converts between numbers and byte planes. */
#ifndef CW_STORAGE_PLANES_H
#define CW_STORAGE_PLANES_H

#include <stddef.h>
#include <stdint.h>

/* Words of 2 and 4 bytes to planes and back. Words are little-endian; of n words each plane has n bytes.
 * Nothing may overlap. */
void cw_split_2(const uint16_t *restrict words, uint8_t *restrict planes, size_t n);
void cw_split_4(const uint32_t *restrict words, uint8_t *restrict planes, size_t n);
void cw_join_2(uint16_t *restrict words, const uint8_t *restrict lowest, const uint8_t *restrict highest, size_t n);
void cw_join_4(uint32_t *restrict words, const uint8_t *restrict lowest, const uint8_t *restrict second,
	       const uint8_t *restrict third, const uint8_t *restrict highest, size_t n);

#endif
