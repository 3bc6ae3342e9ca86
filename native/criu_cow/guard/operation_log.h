/* The file `guard` in a work folder records what a take or restore is doing, so that another process can
 * abort it. Append-only text, one fact per line (docs/internals/guard.md). */
#ifndef CW_OPERATION_LOG_H
#define CW_OPERATION_LOG_H

#include "../base/tasks.h"

struct cw_process {
	pid_t pid;
	uint64_t starttime;
};

/* A socket of the owner process, by descriptor number. The inode detects a reused number. */
struct cw_socket {
	int fd;
	uint64_t inode;
};

#define CW_MOST_SOCKETS 4

struct cw_operation {
	int restore; /* else a take */
	struct cw_process owner, criu;
	struct cw_process root; /* of the tree; in a restore its init */
	int64_t pause_ms;       /* CLOCK_MONOTONIC after which the owner process must send heartbeats, 0 = never */
	int64_t deadline_ms;    /* CLOCK_MONOTONIC at which the job must run, 0 = none */
	int64_t give_up_ms;     /* how long criu may take to abort */
	int resumed;
	int gpus;               /* held by the take */
	struct cw_socket socket[CW_MOST_SOCKETS]; /* at which criu and its plugin wait for the owner process */
	int sockets;
	uint64_t space;         /* inode of the tree's pid namespace */
	char table[40]; /* in a restore: criu's id in the name of its nftables table */
	char lock_table[128]; /* in a migration: the name of our own nftables table */
	int journal, netns; /* descriptors, -1 = none; opened by the first read */
	struct cw_pids stopped_before;
	struct cw_pids orphans; /* siblings of the root that belong to the tree */
};

#define CW_OPERATION_NONE { .journal = -1, .netns = -1 }

/* Read FOLDER/guard into `op`, which begins as CW_OPERATION_NONE; may be called again. Returns 0 or -1 with errno:
 * ENOENT when the operation has ended, EPROTO for a malformed file. */
int cw_operation_read(const char *folder, struct cw_operation *op);

int cw_operation_stopped_before(const struct cw_operation *op, pid_t pid);

/* As cw_tree(), for the root and its orphans. */
int cw_operation_tree(const struct cw_operation *op, struct cw_pids *tree);

/* Record that the job runs: another take may start during the cleanup. */
void cw_operation_mark_resumed(const char *folder);

/* Copy criu's logs beside the guard's own, for a bug report. */
void cw_operation_keep_logs(const char *folder, const char *guard_log);

/* Remove the work folder and what is in it. */
void cw_operation_remove_folder(const char *folder);

#endif
