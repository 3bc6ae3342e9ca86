/* A rank of GIB gibibytes that rewrites pages all over its memory. At SIGUSR1 it compares every byte with what
 * it wrote there, and prints "right WRITES" or "wrong PAGE".
 *
 * usage: large_rank GIB
 */
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { WORDS = 512, PAGES_PER_STEP = 64, STRIDE = 100003 };

static volatile sig_atomic_t asked;

static void ask(int number)
{
	asked = number;
}

/* Floats with random fractions and four exponents: they compress as tensors do. */
static void fill(uint64_t *page, uint64_t number, uint64_t version)
{
	for (uint64_t i = 0; i < WORDS; i++) {
		uint64_t x = ((version << 44) + number * WORDS + i) * 0x9E3779B97F4A7C15;
		x = (x ^ x >> 31) * 0xD6E8FEB86659FD93;
		page[i] = ((x ^ x >> 32) & 0x81FFFFFF81FFFFFF) | 0x3C0000003C000000;
	}
}

int main(int argc, char **argv)
{
	if (argc != 2)
		return 2;
	uint64_t pages = (uint64_t)(atof(argv[1]) * (1 << 18)), writes = 0, expected[WORDS];
	uint64_t *memory = mmap(NULL, pages * sizeof(expected), PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	uint32_t *versions = calloc(pages, sizeof(*versions));

	if (memory == MAP_FAILED || !versions)
		return 1;
	signal(SIGUSR1, ask);
	setlinebuf(stdout);
	for (uint64_t n = 0; n < pages; n++)
		fill(memory + n * WORDS, n, 0);
	puts("ready");
	for (;; usleep(10000)) {
		for (int i = 0; i < PAGES_PER_STEP; i++) {
			uint64_t n = writes++ * STRIDE % pages;
			fill(memory + n * WORDS, n, ++versions[n]);
		}
		if (!asked)
			continue;
		asked = 0;
		uint64_t n = 0;
		while (n < pages && (fill(expected, n, versions[n]), !memcmp(expected, memory + n * WORDS, sizeof(expected))))
			n++;
		printf("%s %lu\n", n == pages ? "right" : "wrong", n == pages ? writes : n);
	}
}
