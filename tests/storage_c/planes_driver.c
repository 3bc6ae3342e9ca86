/* Every count of words up to some vectors' length, in buffers that end where the words do. */
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include "../../native/storage/planes.c"

static void check(int condition)
{
	if (!condition)
		abort();
}

int main(void)
{
	for (size_t n = 0; n < 200; n++) {
		uint8_t *words = malloc(4 * n), *planes = malloc(4 * n), *back = malloc(4 * n);

		for (size_t i = 0; i < 4 * n; i++)
			words[i] = (uint8_t)rand();
		cw_split_4((uint32_t *)words, planes, n);
		for (size_t i = 0; i < 4 * n; i++)
			check(planes[i % 4 * n + i / 4] == words[i]);
		cw_join_4((uint32_t *)back, planes, planes + n, planes + 2 * n, planes + 3 * n, n);
		check(!n || !memcmp(back, words, 4 * n));
		cw_split_2((uint16_t *)words, planes, 2 * n);
		for (size_t i = 0; i < 4 * n; i++)
			check(planes[i % 2 * 2 * n + i / 2] == words[i]);
		memset(back, 0, 4 * n);
		cw_join_2((uint16_t *)back, planes, planes + 2 * n, 2 * n);
		check(!n || !memcmp(back, words, 4 * n));
		free(words);
		free(planes);
		free(back);
	}
	return 0;
}
