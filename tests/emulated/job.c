/* A parent and a child that prove their memory, and on aarch64 their SVE registers and signed return addresses.
 *
 * When the file ask.NAME appears, the process checks everything, changes its own memory, writes the number of
 * that round to answer.NAME and removes the question. It aborts on any difference.
 */
#define _GNU_SOURCE
#include <assert.h>
#include <pthread.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/mman.h>
#include <unistd.h>

/* In words. The inherited memory is large enough to be restored by adoption. */
enum { INHERITED = 18 << 17, OWN = 1 << 17, BLOCK = 512 };

/* Every third block of 4 KiB is zero, so larger pages are stored in parts. */
static uint64_t word(size_t at, uint64_t seed)
{
	return at / BLOCK % 3 ? (at / 64 + 1) * 0x9e3779b97f4a7c15ull + seed : 0;
}

static uint64_t *fill(uint64_t *memory, size_t words, uint64_t seed)
{
	for (size_t at = 0; at < words; at++)
		memory[at] = word(at, seed);
	return memory;
}

static void check(const uint64_t *memory, size_t words, uint64_t seed)
{
	for (size_t at = 0; at < words; at++)
		assert(memory[at] == word(at, seed));
}

static uint64_t *map(size_t words, int kind)
{
	return mmap(NULL, words * 8, PROT_READ | PROT_WRITE, kind | MAP_ANONYMOUS, -1, 0);
}

static volatile uint64_t laps;

static void *second_thread(void *unused)
{
#ifdef __aarch64__
	/* It must spin: any system call would discard the registers. */
	assert(!sched_setscheduler(0, SCHED_IDLE, &(struct sched_param){ 0 }));
	__asm__ volatile(".arch_extension sve\n"
			 "ptrue p5.d; index z20.d, #1, #3; uaddv d0, p5, z20.d; fmov x7, d0\n"
			 "1: mov x9, #1000\n"
			 "2: .rept 200; nop; .endr; sub x9, x9, #1; cbnz x9, 2b\n"
			 "ldr x9, [%0]; add x9, x9, #1; str x9, [%0]\n"
			 "uaddv d0, p5, z20.d; fmov x9, d0; cmp x9, x7; b.eq 1b\n"
			 :
			 : "r"(&laps)
			 : "x7", "x9", "v0", "v20", "cc", "memory");
	assert(!"the SVE registers are intact");
#endif
	for (;; laps++)
		usleep(100000);
	return unused;
}

/* Its return address is signed before a take and authenticated after it. */
__attribute__((noinline)) static void wait_for(const char *question)
{
	while (access(question, F_OK))
		usleep(100000);
}

int main(void)
{
	uint64_t *inherited = fill(map(INHERITED, MAP_PRIVATE), INHERITED, 1);
	uint64_t *shared = fill(map(OWN, MAP_SHARED), OWN, 2);
	int parent = fork() != 0;
	uint64_t seed = parent ? 100 : 200, *own = fill(map(OWN, MAP_PRIVATE), OWN, seed);
	const char *question = parent ? "ask.parent" : "ask.child";
	pthread_t thread;

	assert(!parent || !pthread_create(&thread, NULL, second_thread, NULL));
	for (int round = 1;; round++) {
		wait_for(question);
		check(inherited, INHERITED, 1);
		check(shared, OWN, 2);
		check(own, OWN, seed);
		fill(own, OWN, ++seed);
		for (uint64_t before = laps; parent && laps < before + 2;)
			usleep(10000);
		FILE *answer = fopen(parent ? "answer.parent" : "answer.child", "w");
		assert(answer && fprintf(answer, "%d\n", round) > 0 && !fclose(answer) && !unlink(question));
	}
}
