#define _GNU_SOURCE
#include "operation_log.h"

#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <inttypes.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

static int read_process(const char *words, struct cw_process *process)
{
	int pid;

	if (sscanf(words, "%d %" SCNu64, &pid, &process->starttime) != 2)
		return -1;
	process->pid = pid;
	return 0;
}

static int read_socket(const char *words, struct cw_operation *op)
{
	struct cw_socket *found = &op->socket[op->sockets];

	if (op->sockets == CW_MOST_SOCKETS || sscanf(words, "%d %" SCNu64, &found->fd, &found->inode) != 2)
		return -1;
	op->sockets++;
	return 0;
}

static int read_line(const char *line, struct cw_operation *op)
{
	char key[16];
	int at = 0, pid;

	if (sscanf(line, "%15s %n", key, &at) != 1)
		return -1;
	const char *words = line + at;
	if (!strcmp(key, "take") || !strcmp(key, "restore"))
		return op->restore = key[0] == 'r', 0;
	if (!strcmp(key, "principal"))
		return read_process(words, &op->owner);
	if (!strcmp(key, "root"))
		return read_process(words, &op->root);
	if (!strcmp(key, "space"))
		return sscanf(words, "%" SCNu64, &op->space) == 1 ? 0 : -1;
	if (!strcmp(key, "criu"))
		return read_process(words, &op->criu);
	if (!strcmp(key, "socket"))
		return read_socket(words, op);
	if (!strcmp(key, "pause"))
		return sscanf(words, "%" SCNd64, &op->pause_ms) == 1 ? 0 : -1;
	if (!strcmp(key, "gpus"))
		return op->gpus = !strncmp(words, "held", 4), 0;
	if (!strcmp(key, "deadline"))
		return sscanf(words, "%" SCNd64, &op->deadline_ms) == 1 ? 0 : -1;
	if (!strcmp(key, "give-up"))
		return sscanf(words, "%" SCNd64, &op->give_up_ms) == 1 ? 0 : -1;
	if (!strcmp(key, "table"))
		return sscanf(words, "%39s", op->table) == 1 ? 0 : -1;
	if (!strcmp(key, "lock-table"))
		return sscanf(words, "%127s", op->lock_table) == 1 ? 0 : -1;
	if (!strcmp(key, "stopped"))
		return sscanf(words, "%d", &pid) == 1 ? cw_pids_add(&op->stopped_before, pid) : -1;
	if (!strcmp(key, "orphan"))
		return sscanf(words, "%d", &pid) == 1 ? cw_pids_add(&op->orphans, pid) : -1;
	if (!strcmp(key, "went"))
		return op->resumed = 1, op->pause_ms = op->deadline_ms = 0, 0;
	return 0; /* from a newer writer */
}

static void open_journal_and_netns(const char *folder, struct cw_operation *op)
{
	char path[PATH_MAX];

	if (op->journal < 0) {
		snprintf(path, sizeof(path), "%s/journal", folder);
		op->journal = open(path, O_RDWR | O_CLOEXEC);
	}
	if (op->netns >= 0 || !op->root.pid)
		return;
	snprintf(path, sizeof(path), "/proc/%d/ns/net", op->root.pid);
	op->netns = open(path, O_RDONLY | O_CLOEXEC);
}

int cw_operation_read(const char *folder, struct cw_operation *op)
{
	char path[PATH_MAX], line[256];
	int first = 1, bad = 0;

	snprintf(path, sizeof(path), "%s/guard", folder);
	FILE *file = fopen(path, "re");
	if (!file)
		return -1;
	op->stopped_before.count = op->orphans.count = 0;
	op->sockets = 0;
	while (!bad && fgets(line, sizeof(line), file)) {
		/* An unterminated line is still being written. */
		if (!strchr(line, '\n'))
			break;
		bad = first ? !!strcmp(line, "cw-guard 1\n") : read_line(line, op);
		first = 0;
	}
	fclose(file);
	if (bad || first) {
		errno = EPROTO;
		return -1;
	}
	open_journal_and_netns(folder, op);
	return 0;
}

int cw_operation_stopped_before(const struct cw_operation *op, pid_t pid)
{
	return cw_pids_has(&op->stopped_before, pid);
}

int cw_operation_tree(const struct cw_operation *op, struct cw_pids *tree)
{
	struct cw_stat root, orphan;
	int err = cw_tree(op->root.pid, tree);

	for (size_t i = 0; !err && i < op->orphans.count; i++) {
		pid_t pid = op->orphans.pid[i];
		if (!cw_pids_has(tree, pid) && !cw_stat(op->root.pid, &root) && !cw_stat(pid, &orphan) &&
		    orphan.ppid == root.ppid)
			err = cw_tree(pid, tree);
	}
	return err;
}

void cw_operation_mark_resumed(const char *folder)
{
	char path[PATH_MAX];

	snprintf(path, sizeof(path), "%s/guard", folder);
	int file = open(path, O_WRONLY | O_APPEND | O_CLOEXEC);
	if (file < 0)
		return;
	if (write(file, "went\n", 5) != 5)
		printf("can't write %s: %s\n", path, strerror(errno));
	close(file);
}

static void copy_log(const char *folder, const char *name, const char *target_folder)
{
	char from[PATH_MAX], to[PATH_MAX], block[1 << 14];
	ssize_t n;

	snprintf(from, sizeof(from), "%s/images/%s", folder, name);
	int source = open(from, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC);
	if (source < 0)
		return;
	snprintf(to, sizeof(to), "%s/%s", target_folder, name);
	int target = open(to, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
	while (target >= 0 && (n = read(source, block, sizeof(block))) > 0)
		if (write(target, block, (size_t)n) != n)
			break;
	if (target >= 0)
		close(target);
	close(source);
}

void cw_operation_keep_logs(const char *folder, const char *guard_log)
{
	char target[PATH_MAX];

	snprintf(target, sizeof(target), "%s", guard_log);
	char *slash = strrchr(target, '/');
	if (!slash || !strcmp(target, "/dev/null"))
		return;
	*slash = 0;
	copy_log(folder, "dump.log", target);
	copy_log(folder, "restore.log", target);
}

static int remove_one(const char *path, const struct stat *stat, int type, struct FTW *ftw)
{
	(void)stat, (void)type, (void)ftw;
	remove(path);
	return 0;
}

void cw_operation_remove_folder(const char *folder)
{
	nftw(folder, remove_one, 16, FTW_DEPTH | FTW_PHYS | FTW_MOUNT);
}
