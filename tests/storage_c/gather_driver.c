/* Any choice of our own pages, into memory that ends where the largest possible body does. */
#define _GNU_SOURCE
#include <limits.h>
#undef IOV_MAX
#define IOV_MAX 4 /* so that a batch needs several system calls */
#include "../../native/storage/gather.c"

#include <assert.h>
#include <stdlib.h>

#define PAGE 4096
#define PAGES 40

int main(void)
{
	uint8_t *memory = aligned_alloc(PAGE, PAGES * PAGE);

	for (int round = 0; round < 200; round++) {
		uint64_t addresses[PAGES], zeros[PAGES];
		size_t count = 0, at = 0;
		struct cw_gathered result;
		struct iovec run;
		uint8_t *body;

		memset(memory, 0, PAGES * PAGE);
		for (size_t i = 0; i < PAGES; i++) {
			memory[i * PAGE + (size_t)rand() % PAGE] = (uint8_t)(rand() % 4);
			if (!i || rand() % 3)
				addresses[count++] = (uint64_t)(memory + i * PAGE);
		}
		body = malloc(count * (PAGE + sizeof(run)));
		assert(!cw_gather(getpid(), round & 1, PAGE, addresses, count, round & 2 ? zeros : NULL, body, &result));
		for (size_t i = 0; i < result.runs; i++, at += run.iov_len) {
			memcpy(&run, body + result.pages * PAGE + i * sizeof(run), sizeof(run));
			assert(!memcmp(body + at, run.iov_base, run.iov_len));
		}
		assert(at == result.pages * PAGE && (round & 2 || result.pages == count));
		for (size_t i = 0; i < (count - result.pages) * PAGE; i++)
			assert(!((uint8_t *)zeros[i / PAGE])[i % PAGE]);
		addresses[count - 1] = PAGE;
		assert(cw_gather(getpid(), round & 1, PAGE, addresses, count, NULL, body, &result) == EIO);
		assert(result.unreadable == PAGE);
		free(body);
	}
	free(memory);
	return 0;
}
