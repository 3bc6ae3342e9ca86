#define _GNU_SOURCE
#include "fresh_proc.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/magic.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
#include <sys/vfs.h>
#include <unistd.h>

/* OPEN_TREE_CLONE, AT_RECURSIVE and MOVE_MOUNT_F_EMPTY_PATH (Linux 5.2), which glibc 2.28 lacks. */
enum { TREE_CLONE = 1, TREE_RECURSIVE = 0x8000, FROM_DESCRIPTOR = 4 };

/* A whole file, to be freed; or NULL. */
static char *text_of(int folder, const char *name)
{
	int fd = openat(folder, name, O_RDONLY | O_CLOEXEC);
	FILE *file = fd < 0 ? NULL : fdopen(fd, "r");
	char *text = NULL;
	size_t room = 0;

	if (!file)
		return NULL;
	if (getdelim(&text, &room, 0, file) < 0 || ferror(file)) {
		free(text);
		text = NULL;
	}
	fclose(file);
	return text;
}

static int mount_id(int self, int fd)
{
	char name[32];

	snprintf(name, sizeof(name), "fdinfo/%d", fd);
	char *text = text_of(self, name), *field = text ? strstr(text, "mnt_id:") : NULL;
	int id = field ? atoi(field + strlen("mnt_id:")) : -1;
	free(text);
	return id;
}

static int cover(int old, const char *point)
{
	int copy = (int)syscall(SYS_open_tree, old, point + strlen("/proc/"),
				TREE_CLONE | TREE_RECURSIVE | AT_SYMLINK_NOFOLLOW | O_CLOEXEC);
	if (copy < 0)
		return -1;
	int result = (int)syscall(SYS_move_mount, copy, "", AT_FDCWD, point, FROM_DESCRIPTOR);
	close(copy);
	return result;
}

/* `table` is mountinfo (proc_pid_mountinfo(5)). A new namespace lists parents before their children. */
static int replace(int old, int old_id, char *table, unsigned long flags)
{
	int result = -1;

	errno = ENOENT;
	for (char *line; (line = strsep(&table, "\n"));) {
		char point[256];
		int id, parent;

		if (sscanf(line, "%d %d %*[^ ] %*[^ ] %255[^ ]", &id, &parent, point) != 3)
			continue;
		if (id == old_id && (result = mount("proc", "/proc", "proc", flags, strrchr(line, ' ') + 1)))
			return -1;
		if (parent == old_id && (result || strncmp(point, "/proc/", strlen("/proc/")) || cover(old, point)))
			return -1;
	}
	return result;
}

int cw_fresh_proc(int self, int gets_later_mounts)
{
	struct statfs kind;
	int result = -1;

	if (unshare(CLONE_NEWNS) || mount(NULL, "/", NULL, MS_REC | (gets_later_mounts ? MS_SLAVE : MS_PRIVATE), NULL))
		return -1;
	int old = open("/proc", O_PATH | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
	if (old < 0)
		return -1;
	char *table = text_of(self, "mountinfo");
	errno = ENODEV;
	if (table && !fstatfs(old, &kind) && kind.f_type == PROC_SUPER_MAGIC)
		result = replace(old, mount_id(self, old), table,
				 MS_NOSUID | MS_NODEV | MS_NOEXEC | (kind.f_flags & ST_RDONLY ? MS_RDONLY : 0));
	free(table);
	close(old);
	return result;
}
