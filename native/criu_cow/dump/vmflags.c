#define _GNU_SOURCE
#include "vmflags.h"

#include "../base/env.h"
#include "../base/orphans.h"
#include "maps_line.h"
#include "timers.h"

#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

struct cw_vmflags_stats cw_vmflags_stats;

static int has_flag(const struct cw_vmflags_entry *entry, const char *name)
{
	return memmem(entry->flags, strnlen(entry->flags, sizeof(entry->flags)), name, 2) != NULL;
}

static int is_heap(const struct cw_mapping *mapping)
{
	return !mapping->inode && !strcmp(mapping->name, "[heap]\n");
}

/* Whether the mapping is the table's entry. A heap keeps its flags when brk(2) moves its end, and a stack when it
 * grows down. */
static int is_same(const struct cw_mapping *mapping, const struct cw_vmflags_entry *known)
{
	if (known->start == mapping->start)
		return known->end == mapping->end || is_heap(mapping);
	return known->end == mapping->end && !mapping->inode && has_flag(known, "gd");
}

static const struct cw_vmflags_entry *find(const struct cw_vmflags_header *table, int pid,
					   const struct cw_mapping *mapping)
{
	const struct cw_vmflags_entry *entry = (const struct cw_vmflags_entry *)(table + 1);
	size_t low = 0, high = table->count;

	while (low < high) {
		size_t mid = (low + high) / 2;
		const struct cw_vmflags_entry *e = &entry[mid];
		if (e->pid < pid || (e->pid == pid && e->start < mapping->start))
			low = mid + 1;
		else
			high = mid;
	}
	const struct cw_vmflags_entry *e = &entry[low];
	return low < table->count && e->pid == pid && is_same(mapping, e) ? e : NULL;
}

/* The flags of a mapping that is not in the table: known only for what processes map and unmap all the time,
 * which is plain private anonymous memory, and the shared memory in which data loaders pass their batches.
 * The heap is such memory too: it gets a new mapping when it first grows in a forked child. */
static const char *plain_flags(const struct cw_mapping *mapping)
{
	static char text[32];
	const char *perms = mapping->perms, *name = mapping->name;
	int anonymous = *name == '\n' || !strncmp(name, "[anon:", 6) || is_heap(mapping);

	if (!strcmp(perms, "rw-s") && !strncmp(name, "/dev/shm/", 9))
		return "rd wr sh mr mw me ms ";
	if (perms[3] != 'p' || mapping->inode || !anonymous)
		return NULL;
	snprintf(text, sizeof(text), "%s%s%smr mw me ac ", perms[0] == 'r' ? "rd " : "", perms[1] == 'w' ? "wr " : "",
		 perms[2] == 'x' ? "ex " : "");
	return text;
}

/* Adds the mapping's size to `locked` if its flags say that it is locked. */
static int append_mapping(FILE *out, int pid, const struct cw_vmflags_header *table, const char *line, uint64_t *locked)
{
	struct cw_mapping mapping;

	if (cw_parse_mapping(line, &mapping))
		return -1;
	const struct cw_vmflags_entry *known = find(table, pid, &mapping);
	const char *flags = known ? known->flags : plain_flags(&mapping);
	if (!flags)
		return -1;
	if (known && has_flag(known, "lo"))
		*locked += mapping.end - mapping.start;
	return fprintf(out, "%sVmFlags: %.*s\n", line, (int)sizeof(known->flags), flags) < 0 ? -1 : 0;
}

/* Whether the process has locked exactly so many bytes. A fork drops the flag of mlock(2), so the shadow can't
 * correct a wrong one. The kernel's sum costs no walk. */
static int has_locked(int pid, uint64_t bytes)
{
	char path[40], line[256];
	unsigned long long kib;
	int found = 0;

	snprintf(path, sizeof(path), "/proc/%d/status", pid);
	FILE *status = fopen(path, "re");
	if (!status)
		return 0;
	while (!found && fgets(line, sizeof(line), status))
		found = sscanf(line, "VmLck: %llu", &kib) == 1;
	fclose(status);
	return found && kib * 1024 == bytes;
}

int cw_make_smaps(int pid, const struct cw_vmflags_header *table)
{
	char path[40];
	char *line = NULL;
	size_t room = 0;
	uint64_t locked = 0;
	int failed = 0;

	snprintf(path, sizeof(path), "/proc/%d/maps", pid);
	FILE *maps = fopen(path, "re");
	if (!maps)
		return -1;
	int fd = memfd_create("cw-smaps", MFD_CLOEXEC);
	FILE *out = fd < 0 ? NULL : fdopen(dup(fd), "w");
	while (out && !failed && getline(&line, &room, maps) > 0)
		failed = append_mapping(out, pid, table, line, &locked);
	free(line);
	fclose(maps);
	if (!out || (fclose(out) | failed) || !has_locked(pid, locked) || lseek(fd, 0, SEEK_SET)) {
		if (fd >= 0)
			close(fd);
		return -1;
	}
	return fd;
}

/* The owner process's table, mapped at the first use. */
static const struct cw_vmflags_header *passed_table(void)
{
	static const struct cw_vmflags_header *table;
	static int tried;
	struct stat st;

	if (tried++)
		return table;
	int fd = cw_env_fd("CW_COW_VMFLAGS");
	if (fd < 0 || fstat(fd, &st) || (size_t)st.st_size < sizeof(*table))
		return NULL;
	const struct cw_vmflags_header *map = mmap(NULL, (size_t)st.st_size, PROT_READ, MAP_SHARED, fd, 0);
	if (map == MAP_FAILED)
		return NULL;
	size_t holds = ((size_t)st.st_size - sizeof(*map)) / sizeof(struct cw_vmflags_entry);
	if (map->magic == CW_VMFLAGS_MAGIC && map->version == 1 && map->count <= holds)
		table = map;
	return table;
}

static int pid_of_proc_dir(int dirfd)
{
	char link[40], target[64];
	int pid = 0, used = 0;

	snprintf(link, sizeof(link), "/proc/self/fd/%d", dirfd);
	ssize_t n = readlink(link, target, sizeof(target) - 1);
	if (n <= 0)
		return 0;
	target[n] = 0;
	return sscanf(target, "/proc/%d%n", &pid, &used) == 1 && used == n ? pid : 0;
}

/* criu/util.c, __open_proc: openat(dir of /proc/PID, "smaps"), and so for every file there. */
__attribute__((visibility("default"))) int openat64(int dirfd, const char *path, int flags, ...)
{
	mode_t mode = 0;

	if ((flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE) {
		va_list ap;
		va_start(ap, flags);
		mode = va_arg(ap, mode_t);
		va_end(ap);
	}
	if (!strcmp(path, "smaps") && cw_active()) {
		int saved = errno, pid = pid_of_proc_dir(dirfd);
		const struct cw_vmflags_header *table = pid && pid != getpid() ? passed_table() : NULL;
		int fd = table ? cw_make_smaps(pid, table) : -1;
		errno = saved;
		if (fd >= 0) {
			cw_vmflags_stats.made++;
			return fd;
		}
		cw_vmflags_stats.real++;
	}
	if (cw_active())
		cw_rearm_timer(path);
	int fd = (int)syscall(SYS_openat, dirfd, path, flags, mode);
	return fd >= 0 && cw_active() && cw_may_show_orphans(path) ? cw_show_orphans(pid_of_proc_dir(dirfd), path, fd) : fd;
}
