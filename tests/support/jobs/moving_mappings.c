/* A job whose heap and stacks change their size all the time. It prints a line each round.
 *
 * usage: moving_mappings grows|shrinks|locked
 *
 * With `locked` it also maps new memory, which mlockall(2) locks.
 */
#define _GNU_SOURCE
#include <alloca.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { PAGE = 4096, ROUNDS = 1500 };

int main(int argc, char **argv)
{
	if (argc != 2)
		return 2;
	int anonymous = MAP_PRIVATE | MAP_ANONYMOUS, locked = !strcmp(argv[1], "locked");
	int step = strcmp(argv[1], "shrinks") ? PAGE : -PAGE;
	char *heap = sbrk((ROUNDS + 1) * PAGE);
	/* Far from other mappings, so that it has room to grow. */
	volatile char *stack = mmap((void *)(1ul << 36), PAGE, PROT_READ | PROT_WRITE, anonymous | MAP_GROWSDOWN, -1, 0);

	if (step < 0 && madvise(heap, (ROUNDS + 1) * PAGE, MADV_DONTDUMP))
		return 1;
	if (locked && mlockall(MCL_FUTURE))
		return 1;
	*(volatile char *)alloca(64 * PAGE) = 1; /* beyond the stack that exec made */
	for (int round = 0; round < ROUNDS; round++) {
		usleep(5000);
		sbrk(step);
		*(volatile char *)alloca(PAGE) = 1;
		*(stack -= PAGE) = 1;
		if (locked)
			mmap(NULL, PAGE, PROT_READ, anonymous, -1, 0);
		if (write(1, "round\n", 6) < 0)
			return 1;
	}
	return pause();
}
