/* Fill small sets up to their last free slot, with every id twice. */
#include <assert.h>
#include <stdlib.h>

#include "../../native/storage/id_set.c"

static void fill(size_t slot_count)
{
	uint32_t *slots = calloc(slot_count, sizeof(*slots));
	uint8_t (*ids)[CW_ID_SIZE] = calloc(slot_count - 1, CW_ID_SIZE), is_new[2];
	size_t count = 0;

	while (count + 2 < slot_count) {
		for (size_t at = count; at < count + 2; at++) {
			memset(ids[at], 0, CW_ID_SIZE);
			memcpy(ids[at] + count % 24, &(uint64_t){2 * count + 1}, 8);
			ids[at][CW_ID_SIZE - 1] = (uint8_t)(count % 24);
		}
		assert(cw_add_ids(slots, slot_count, ids, count, 2, is_new) == count + 1);
		assert(is_new[0] == 1 && is_new[1] == 0);
		count++;
	}
	memset(slots, 0, slot_count * sizeof(*slots));
	assert(cw_add_ids(slots, slot_count, ids, 0, count, NULL) == count);
	free(slots);
	free(ids);
}

int main(void)
{
	for (size_t slot_count = 2; slot_count <= 4096; slot_count *= 2)
		fill(slot_count);
	return 0;
}
