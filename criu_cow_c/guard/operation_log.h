/* The file `guard` in a work folder records what a take or restore is doing, so that another process can
 * abort it. Append-only text, one fact per line (docs/internals/guard.md). */
#ifndef CW_PLAN_H
#define CW_PLAN_H

#include "../base/tasks.h"

struct cw_process {
	pid_t pid;
	uint64_t starttime;
};

/* A socket of the principal, by descriptor number. The inode detects a reused number. */
struct cw_socket {
	int fd;
	uint64_t inode;
};

#define CW_MOST_SOCKETS 4

struct cw_plan {
	int restore; /* else a take */
	struct cw_process principal, criu;
	struct cw_process root; /* of the tree; in a restore its init */
	int64_t pause_ms;       /* CLOCK_MONOTONIC after which the principal must send heartbeats, 0 = never */
	int64_t deadline_ms;    /* CLOCK_MONOTONIC at which the job must run, 0 = none */
	int64_t give_up_ms;     /* how long criu may take to abort */
	int went;
	int gpus;               /* held by the take */
	struct cw_socket socket[CW_MOST_SOCKETS]; /* at which criu and its plugin wait for the principal */
	int sockets;
	uint64_t space;         /* inode of the tree's pid namespace */
	char table[40]; /* in a restore: criu's id in the name of its nftables table */
	char lock_table[128]; /* in a move: the name of our own */
	int journal, netns; /* descriptors, -1 = none; opened by the first read */
	struct cw_pids stopped_before;
	struct cw_pids orphans; /* siblings of the root that belong to the tree */
};

#define CW_PLAN_NONE { .journal = -1, .netns = -1 }

/* Read FOLDER/guard into a plan that begins as CW_PLAN_NONE; may be called again. Returns 0 or -1 with errno:
 * ENOENT when the operation has ended, EPROTO for a malformed file. */
int cw_plan_read(const char *folder, struct cw_plan *plan);

int cw_plan_stopped_before(const struct cw_plan *plan, pid_t pid);

/* As cw_tree(), for the root and its orphans. */
int cw_plan_tree(const struct cw_plan *plan, struct cw_pids *tree);

/* Record that the job runs: another take may start during the cleanup. */
void cw_plan_went(const char *folder);

/* Copy criu's logs beside the guard's own, for a bug report. */
void cw_plan_keep_logs(const char *folder, const char *guard_log);

/* Remove the work folder and what is in it. */
void cw_plan_remove_folder(const char *folder);

#endif
