/* Writes verified chunks into processes and files. storage/read/delivery.py fills these structures. */
#ifndef CW_STORAGE_DELIVER_H
#define CW_STORAGE_DELIVER_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define CW_POLICY_WORDS 16

struct cw_span {
	uint64_t start, size, target;
};

struct cw_policy {
	uint64_t mode, nodes[CW_POLICY_WORDS];
};

/* See _system/destinations.py. */
struct cw_destination {
	const struct cw_span *spans;
	size_t count;
	int64_t pid, fd;
	const struct cw_policy *policy;
};

/* Chunk r occurs at the places bounds[r] to bounds[r + 1]. Place p is the address starts[p] of the stream
 * streams[p], and stream s goes to the destinations firsts[s] to firsts[s + 1]. */
struct cw_plan {
	const int64_t *bounds, *streams;
	const uint64_t *starts;
	const int64_t *firsts;
	const struct cw_destination *destinations;
};

/* One thread's writes. All but the plan begins as zeros. */
struct cw_delivery {
	const struct cw_plan *plan;
	/* Of the write that failed: errno, the number of its destination, and its target. */
	uint64_t error, destination, target;
	const struct cw_policy *adopted;
	struct cw_policy own; /* the thread's, while it has adopted another */
};

/* Write chunk `row` wherever it occurs. Returns false if a write failed. */
bool cw_deliver_chunk(struct cw_delivery *delivery, size_t row, const uint8_t *chunk, size_t size);

/* Give the thread its own NUMA policy back. */
void cw_end_delivery(struct cw_delivery *delivery);

#endif
