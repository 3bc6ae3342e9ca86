/* writer MIB [CHILDREN [INCREMENT]]: rewrites every page of its memory in each round, and aborts if one is wrong.
 *
 * A quarter of the memory is shared with a forked child until the parent writes to it, which it never does.
 * In each round it also needs CHILDREN more tasks for a moment, and aborts if it can't have them.
 * Each round adds INCREMENT, by default 1, to a word of each page. With 0, the pages are written but never change.
 */
#include <assert.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

enum { STEP = 4096 / 8 };

static uint64_t *filled(size_t words)
{
	uint64_t *memory = mmap(NULL, words * 8, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);

	assert(memory != MAP_FAILED);
	for (size_t at = 0; at < words; at += STEP)
		memory[at] = at + 1;
	return memory;
}

static void need_tasks(int count)
{
	if (!count)
		return;
	pid_t child = fork();
	if (!child) {
		need_tasks(count - 1);
		_exit(0);
	}
	int status;
	assert(child > 0 && waitpid(child, &status, 0) == child && !status);
}

int main(int argc, char **argv)
{
	size_t quarter = (size_t)atoi(argv[1]) << 15;
	uint64_t *inherited = filled(quarter);

	if (!fork())
		for (;;)
			pause();
	volatile uint64_t *own = filled(3 * quarter);
	uint64_t increment = argc > 3 ? atoi(argv[3]) : 1;
	for (uint64_t round = 1;; round++) {
		for (size_t at = 0; at < 3 * quarter; at += STEP)
			assert((own[at] += increment) == at + 1 + round * increment);
		for (size_t at = 0; at < quarter; at += STEP)
			assert(inherited[at] == at + 1);
		need_tasks(argc > 2 ? atoi(argv[2]) : 0);
		printf("round %lu\n", round);
		fflush(stdout);
		usleep(300000);
	}
}
