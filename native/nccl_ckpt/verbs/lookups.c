/* Finds the verbs that an NCCL would look up and that we don't export.
 *
 * NCCL gives up InfiniBand without a word if one is missing, and each release may want another. It passes their
 * names to dlvsym as constants, so they are among the strings of its file's section .rodata. Reading only that
 * section spares the hundreds of MiB of device code in the same segment. */
#define _GNU_SOURCE
#include <elf.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "verbs.h"

enum { LARGEST_SECTION = 1 << 28 };

static bool is_served(const char *verb)
{
	/* Only GIN's other backends call these, and choice.c rules those out. */
	bool served = !fnmatch("mlx5dv_devx_*", verb, 0) || !strcmp(verb, "mlx5dv_init_obj");
#define PASSED(name, version) served |= !strcmp(verb, #name)
#define WRAPPED(name, version, ours) PASSED(name, version)
#include "symbol_list.h"
	return served;
}

static bool is_unknown_verb(const char *text)
{
	if (strncmp(text, "ibv_", strlen("ibv_")) && strncmp(text, "mlx5dv_", strlen("mlx5dv_")))
		return false;
	bool is_message = text[strspn(text, "abcdefghijklmnopqrstuvwxyz0123456789_")];
	return !is_message && !is_served(text);
}

/* Returns a section's bytes and a zero, to be freed; NULL on failure. */
static char *read_section(int fd, const Elf64_Shdr *section)
{
	char *bytes = section->sh_size <= LARGEST_SECTION ? calloc(1, section->sh_size + 1) : NULL;
	if (bytes && pread(fd, bytes, section->sh_size, section->sh_offset) == (ssize_t)section->sh_size)
		return bytes;
	free(bytes);
	return NULL;
}

static bool read_header(int fd, const Elf64_Ehdr *file, size_t index, Elf64_Shdr *section)
{
	return pread(fd, section, sizeof *section, file->e_shoff + index * sizeof *section) == sizeof *section;
}

static bool find_constants(int fd, Elf64_Shdr *section)
{
	Elf64_Ehdr file;
	Elf64_Shdr of_names;
	if (pread(fd, &file, sizeof file, 0) != sizeof file || !read_header(fd, &file, file.e_shstrndx, &of_names))
		return false;
	char *names = read_section(fd, &of_names);
	bool found = false;
	for (size_t i = 0; names && !found && i < file.e_shnum && read_header(fd, &file, i, section); i++)
		found = section->sh_name < of_names.sh_size && !strcmp(names + section->sh_name, ".rodata");
	free(names);
	return found;
}

const char *unserved_lookup(const char *path)
{
	static char why[200];
	Elf64_Shdr section;
	int fd = open(path, O_RDONLY | O_CLOEXEC);
	char *constants = fd >= 0 && find_constants(fd, &section) ? read_section(fd, &section) : NULL;
	if (fd >= 0)
		close(fd);
	if (!constants)
		return "this NCCL's file can't be searched for the verbs that it needs";
	const char *text = constants;
	while (text < constants + section.sh_size && !is_unknown_verb(text))
		text += strlen(text) + 1;
	bool found = text < constants + section.sh_size;
	if (found)
		snprintf(why, sizeof why, "this NCCL asks for %.60s, which our verbs library lacks (it serves NCCL 2.32.7)", text);
	free(constants);
	return found ? why : NULL;
}
