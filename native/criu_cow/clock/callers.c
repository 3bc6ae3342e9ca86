/* Tells whether an address belongs to a library that the variable CWSNAP_HIDE_GAP names. */
#define _GNU_SOURCE
#include "clock.h"

#include <errno.h>
#include <link.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { MOST_SEGMENTS = 256 };

struct segment {
	uintptr_t start, end;
	bool chosen;
};

static char names[1024], program[4096];
/* What we have looked up. The loader's list has a lock, which a signal handler or a forked child must rarely need. */
static struct {
	struct segment segment;
	atomic_bool written;
} known[MOST_SEGMENTS];
static atomic_int count;

/* Now, because the job may change its environment, and a restore may put a copy of the program elsewhere. */
__attribute__((constructor)) static void read_names(void)
{
	const char *given = getenv("CWSNAP_HIDE_GAP");

	snprintf(names, sizeof(names), "%s", given ? given : "");
	if (readlink("/proc/self/exe", program, sizeof(program) - 1) < 0)
		program[0] = 0;
}

/* NAME means the files NAME* and libNAME*, and all files in a folder NAME. snapshot/wall_clock.py has the same rule. */
static bool has_name(const char *path, const char *name, size_t size)
{
	const char *slash = strrchr(path, '/'), *file = slash ? slash + 1 : path;

	if (!strncmp(file, name, size) || (!strncmp(file, "lib", 3) && !strncmp(file + 3, name, size)))
		return true;
	return slash && (size_t)(slash - path) > size && *(slash - size - 1) == '/' && !strncmp(slash - size, name, size);
}

static bool is_named(const char *path)
{
	for (const char *name = names; *name; name += strspn(name, ",")) {
		size_t size = strcspn(name, ",");

		if (size && has_name(path, name, size))
			return true;
		name += size;
	}
	return false;
}

/* On entry, `start` is the address that is looked for. */
static int find_segment(struct dl_phdr_info *object, size_t size, void *data)
{
	struct segment *found = data;

	(void)size;
	for (int i = 0; i < object->dlpi_phnum; i++) {
		const ElfW(Phdr) *header = &object->dlpi_phdr[i];
		uintptr_t start = object->dlpi_addr + header->p_vaddr;

		if (header->p_type == PT_LOAD && found->start - start < header->p_memsz) {
			const char *path = object->dlpi_name && object->dlpi_name[0] ? object->dlpi_name : program;

			*found = (struct segment){ start, start + header->p_memsz, is_named(path) };
			return 1;
		}
	}
	return 0;
}

bool cw_is_chosen(const void *address)
{
	struct segment found = { .start = (uintptr_t)address };

	for (int i = 0; i < count && i < MOST_SEGMENTS; i++)
		if (known[i].written && known[i].segment.start <= found.start && found.start < known[i].segment.end)
			return known[i].segment.chosen;
	int error = errno, exists = dl_iterate_phdr(find_segment, &found);
	errno = error;
	int place = exists && count < MOST_SEGMENTS ? count++ : MOST_SEGMENTS;
	if (place < MOST_SEGMENTS) {
		known[place].segment = found;
		known[place].written = true;
	}
	return found.chosen;
}
