/* Reads the pages of one batch of a migration. docs/internals/migrating-a-tree.md describes the format.
 *
 * In C because the pages that a job has changed are scattered, and they are read while it is stopped. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/uio.h>
#include <unistd.h>

#include "export.h"

struct cw_gathered {
	/* The pages that were kept, and their runs. */
	uint64_t pages, runs;
	/* After an error, the start of the run that could not be read. */
	uint64_t unreadable;
};

/* Describe pages as runs, and return how many. On both architectures, an iovec is a row of a batch's table too. */
static size_t find_runs(const uint64_t *addresses, size_t count, size_t page, struct iovec *runs)
{
	size_t found = 0;

	for (size_t i = 0; i < count; i++) {
		if (i && addresses[i] == addresses[i - 1] + page)
			runs[found - 1].iov_len += page;
		else
			runs[found++] = (struct iovec){ (void *)addresses[i], page };
	}
	return found;
}

static int read_run(int memory, const struct iovec *run, uint8_t *target)
{
	for (size_t done = 0; done < run->iov_len;) {
		ssize_t got = pread(memory, target + done, run->iov_len - done, (off_t)run->iov_base + (off_t)done);

		if (got > 0)
			done += (size_t)got;
		else if (!got) /* no address space any more */
			return ESRCH;
		else if (errno != EINTR)
			return errno;
	}
	return 0;
}

/* snapshot/kernel/vm_io.py says why shared pages must be read through this file. */
static int read_through_proc(pid_t pid, const struct iovec *runs, size_t count, uint8_t *target, uint64_t *unreadable)
{
	char path[32];
	int memory, error = 0;

	snprintf(path, sizeof(path), "/proc/%d/mem", pid);
	*unreadable = (uint64_t)runs->iov_base;
	if ((memory = open(path, O_RDONLY | O_CLOEXEC)) < 0)
		return errno;
	for (size_t i = 0; i < count && !error; target += runs[i++].iov_len) {
		*unreadable = (uint64_t)runs[i].iov_base;
		error = read_run(memory, &runs[i], target);
	}
	close(memory);
	return error;
}

/* Returns whether all was read. */
static bool read_directly(pid_t pid, const struct iovec *runs, size_t count, uint8_t *target)
{
	for (size_t at = 0; at < count; at += IOV_MAX) {
		size_t some = count - at < IOV_MAX ? count - at : IOV_MAX;
		struct iovec all = { target, 0 };

		for (size_t i = 0; i < some; i++)
			all.iov_len += runs[at + i].iov_len;
		if (process_vm_readv(pid, &all, 1, runs + at, some, 0) != (ssize_t)all.iov_len)
			return false;
		target += all.iov_len;
	}
	return true;
}

/* Write the body of a batch: the `count` pages of process `pid` at `addresses`, then the table of their runs. `body`
 * has room for a row for each page. Returns 0 or an errno.
 *
 * `exclusive` says that no other process shares these pages, so that a faster system call can be used. If `zeros` is
 * not NULL, pages of zeros are left out, and it gets their addresses. */
CW_EXPORT int cw_gather(pid_t pid, bool exclusive, size_t page, const uint64_t *addresses, size_t count,
			uint64_t *zeros, uint8_t *body, struct cw_gathered *result)
{
	struct iovec *runs;
	uint64_t *kept;
	size_t pages = 0, found;
	int error;

	if (!count)
		return EINVAL;
	if (!(runs = malloc(count * (sizeof(*runs) + sizeof(*kept)))))
		return ENOMEM;
	kept = (uint64_t *)(runs + count);
	found = find_runs(addresses, count, page, runs);
	if ((!exclusive || !read_directly(pid, runs, found, body)) &&
	    (error = read_through_proc(pid, runs, found, body, &result->unreadable))) {
		free(runs);
		return error;
	}
	for (size_t i = 0; i < count; i++) {
		const uint8_t *bytes = body + i * page;

		if (zeros && !bytes[0] && !memcmp(bytes, bytes + 1, page - 1)) {
			*zeros++ = addresses[i];
			continue;
		}
		if (pages < i)
			memcpy(body + pages * page, bytes, page);
		kept[pages++] = addresses[i];
	}
	result->pages = pages;
	result->runs = find_runs(kept, pages, page, runs);
	memcpy(body + pages * page, runs, result->runs * sizeof(*runs));
	free(runs);
	return 0;
}
