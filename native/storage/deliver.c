/* Writes verified chunks into processes and files.
 *
 * One system call for each chunk and destination, right after its hash: the chunk is still in the CPU's cache then,
 * and the call costs less than the kernel's work on a single new page. */
#define _GNU_SOURCE
#include "deliver.h"

#include <errno.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#include "export.h"

#define NODES (64UL * CW_POLICY_WORDS + 1)

/* Adopt `policy`, or with NULL the thread's own again. If the kernel refuses, pages only land on another node. */
static void adopt(struct cw_delivery *delivery, const struct cw_policy *policy)
{
	if (policy == delivery->adopted)
		return;
	if (delivery->adopted) {
		syscall(SYS_set_mempolicy, (int)delivery->own.mode, delivery->own.nodes, NODES);
	} else {
		int mode;

		if (syscall(SYS_get_mempolicy, &mode, delivery->own.nodes, NODES, NULL, 0UL))
			return;
		delivery->own.mode = (uint64_t)mode;
	}
	if (policy)
		syscall(SYS_set_mempolicy, (int)policy->mode, policy->nodes, NODES);
	delivery->adopted = policy;
}

/* Returns 0 or an errno. */
static int write_all(const struct cw_destination *to, uint64_t target, const uint8_t *bytes, size_t size)
{
	size_t done = 0;

	if (to->pid) {
		struct iovec here = { (void *)(uintptr_t)bytes, size }, there = { (void *)(uintptr_t)target, size };
		ssize_t count = process_vm_writev((pid_t)to->pid, &here, 1, &there, 1, 0);

		done = count > 0 ? (size_t)count : 0;
	} else if (to->fd < 0) {
		memcpy((void *)(uintptr_t)target, bytes, size);
		return 0;
	}
	while (done < size) {
		ssize_t count = pwrite((int)to->fd, bytes + done, size - done, (off_t)(target + done));

		if (count > 0)
			done += (size_t)count;
		else if (!count) /* /proc/PID/mem without an address space */
			return to->pid ? ESRCH : EIO;
		else if (errno != EINTR)
			return errno;
	}
	return 0;
}

/* The first span that ends after `start`. No sums: a stream may end at 2^64. */
static const struct cw_span *first_span(const struct cw_destination *to, uint64_t start)
{
	size_t low = 0, high = to->count;

	while (low < high) {
		size_t middle = low + (high - low) / 2;
		const struct cw_span *span = &to->spans[middle];

		if (span->start <= start && start - span->start >= span->size)
			low = middle + 1;
		else
			high = middle;
	}
	return to->spans + low;
}

static bool write_spans(struct cw_delivery *delivery, int64_t number, uint64_t start, const uint8_t *chunk, size_t size)
{
	const struct cw_destination *to = &delivery->plan->destinations[number];

	for (const struct cw_span *span = first_span(to, start); span < to->spans + to->count; span++) {
		uint64_t begin = span->start > start ? span->start : start;
		uint64_t in_chunk = begin - start, in_span = begin - span->start;

		if (in_chunk >= size)
			break;
		if (in_span >= span->size)
			continue;
		size_t count = size - in_chunk < span->size - in_span ? size - in_chunk : span->size - in_span;

		adopt(delivery, to->policy);
		delivery->destination = (uint64_t)number;
		delivery->target = span->target + in_span;
		delivery->error = (uint64_t)write_all(to, delivery->target, chunk + in_chunk, count);
		if (delivery->error)
			return false;
	}
	return true;
}

bool cw_deliver_chunk(struct cw_delivery *delivery, size_t row, const uint8_t *chunk, size_t size)
{
	const struct cw_plan *plan = delivery->plan;

	for (int64_t place = plan->bounds[row]; place < plan->bounds[row + 1]; place++) {
		const int64_t *first = &plan->firsts[plan->streams[place]];

		for (int64_t number = first[0]; number < first[1]; number++)
			if (!write_spans(delivery, number, plan->starts[place], chunk, size))
				return false;
	}
	return true;
}

void cw_end_delivery(struct cw_delivery *delivery)
{
	adopt(delivery, NULL);
}

/* Deliver `count` verified chunks of these sizes, which lie back to back. The first is chunk `row` of the plan. */
CW_EXPORT void cw_deliver(struct cw_delivery *delivery, size_t row, size_t count, const uint32_t *sizes,
			  const uint8_t *chunks)
{
	for (size_t i = 0; i < count && cw_deliver_chunk(delivery, row + i, chunks, sizes[i]); i++)
		chunks += sizes[i];
	cw_end_delivery(delivery);
}
