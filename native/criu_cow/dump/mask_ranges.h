/* Decides which address ranges of the process that is being dumped are hidden from criu (mask.h). */
#ifndef CW_MASK_RANGES_H
#define CW_MASK_RANGES_H

#include <stdint.h>

/* Inspect the process whose pagemap is behind fd. Returns 0, or -1 when fd is not another process's pagemap,
 * or its mappings can't be read. Then nothing is masked, which costs time but loses no page. errno is left
 * alone. */
int cw_mask_load(int fd);

/* Whether every page from start to end is hidden from criu. */
int cw_mask_covers(uint64_t start, uint64_t end);

/* Where the mapping that holds `at` ends, `end` at most; `masked` says whether it is masked. */
uint64_t cw_mask_next(uint64_t at, uint64_t end, int *masked);

#endif
