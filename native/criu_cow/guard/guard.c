/* cw-guard: resumes a job if the process that stopped it dies.
 *
 *   cw-guard --log FILE FOLDER    watch; started before the first SIGSTOP
 *   cw-guard --now FOLDER         the process has died, or criu has: repair now
 *   cw-guard --silence TABLE PID...  end the connections that a migration locked, without a packet
 *
 * FOLDER is the work folder of a take or restore. Its file `guard` records the operation's state
 * (docs/internals/guard.md). The operation removes the folder when it finishes, that file last. The guard
 * writes "ready" to stdout once it is watching. It acts if the file still exists when stdin closes or the
 * deadline passes. In an overlong pause it also acts as soon as the heartbeat (a byte on stdin) stops. A
 * process that wakes up later reads "acted" on stdout. The guard logs to FILE, or to stdout.
 *
 * Exit status: 0 nothing was left or all is repaired, 1 the job may have been harmed, 2 failed.
 *
 * A command that was interrupted before it named a `root` has started nothing, and is left alone. From a
 * stopped or silent command we take the job by shutting down its sockets to criu. A stopped criu is
 * continued, so that it can abort.
 *
 * When it acts:
 *
 * 1. It kills a late command, which must not wake up and assume that the job stayed stopped. A stopped or silent
 *    command survives, loses the job, and exits with 4 on waking. With GPUs that command is killed too, because the
 *    GPU helpers wait for its exit.
 * 2. It locks the work folder, so that nobody else repairs at the same time.
 * 3. In a take, it waits until criu has aborted. After `give-up` it kills criu, and the job may be harmed.
 * 4. It kills the shadows, and repairs the modified tasks from the journal (base/journal.h).
 * 5. It deletes `inet CRIU-<id>`, takes sockets out of repair mode, removes `link_remap.*`, and resumes the tree
 *    (resume/resume.h).
 * 6. In a restore, unless `went`, it kills the new cw-init. In a migration the tree's sockets close without a packet.
 * 7. Only now does it write to disk, since the disk may be what hangs. criu's log and `guard.log` go to the
 *    operation's folder.
 */
#define _GNU_SOURCE
#include "../base/connections.h"
#include "operation_log.h"
#include "repair.h"
#include "../base/nft_tables.h"
#include "../resume/resume.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { OK = 0, HARMED = 1, FAILED = 2 };

/* What became of the owner process, the one that runs the take or restore. */
enum owner_state { DONE, GONE, LATE, SILENT };

/* Timing of the checks on the owner process during an overlong pause. A brief stop may only mean that it is being
 * traced. */
enum { POLL_MS = 50, STOPPED_MS = 200, SILENT_MS = 1000 };
enum { RESUME_SECONDS = 10 };

static int64_t now_ms(void)
{
	struct timespec t;

	clock_gettime(CLOCK_MONOTONIC, &t);
	return (int64_t)t.tv_sec * 1000 + t.tv_nsec / 1000000;
}

static void nap(void)
{
	struct timespec time = { .tv_nsec = 2000000 };

	nanosleep(&time, NULL);
}

/* Time without a heartbeat. Time when the whole machine was paused does not count: we were paused too. */
struct silence {
	int64_t looked, stopped, silent;
};

/* Whether the owner process is unresponsive during an overlong pause. */
static int is_unresponsive(const struct cw_operation *op, struct silence *time)
{
	struct cw_stat stat;
	int64_t now = now_ms(), passed = time->looked ? now - time->looked : 0;

	time->looked = now;
	if (passed > 2 * POLL_MS)
		passed = 2 * POLL_MS;
	time->silent += passed;
	int stopped = !cw_stat(op->owner.pid, &stat) && (stat.state == 'T' || stat.state == 't');
	time->stopped = stopped ? time->stopped + passed : 0;
	/* With GPUs it waits for helpers that have limits of their own. */
	return time->stopped >= STOPPED_MS || (time->silent >= SILENT_MS && !op->gpus);
}

/* Wait until the owner process exits, misses its deadline, or is unresponsive during an overlong pause. */
static enum owner_state watch(const char *folder, struct cw_operation *op)
{
	struct pollfd wait = { .fd = STDIN_FILENO, .events = POLLIN };
	struct silence silence = { 0 };

	for (;;) {
		int64_t now = now_ms(), left = 60000;
		if (op->deadline_ms && now >= op->deadline_ms)
			return LATE;
		if (op->deadline_ms && op->deadline_ms - now < left)
			left = op->deadline_ms - now;
		if (op->pause_ms && now < op->pause_ms)
			left = op->pause_ms - now < left ? op->pause_ms - now : left;
		else if (op->pause_ms && is_unresponsive(op, &silence))
			return SILENT;
		else if (op->pause_ms)
			left = POLL_MS;
		int ready = poll(&wait, 1, (int)left);
		if (ready < 0 && errno != EINTR)
			return GONE;
		if (ready <= 0)
			continue;
		char byte;
		/* A byte is a heartbeat, and may mean that the plan changed. */
		int ended = read(STDIN_FILENO, &byte, 1) != 1;
		memset(&silence, 0, sizeof(silence));
		if (cw_operation_read(folder, op) && errno == ENOENT)
			return DONE;
		if (ended)
			return GONE;
	}
}

static void kill_owner(const struct cw_operation *op)
{
	/* No tree means that nothing has started. The owner process was interrupted while starting us; wait for
	 * it to clean up. */
	if (!op->root.pid || !cw_is(op->owner.pid, op->owner.starttime))
		return;
	/* It must not wake up and assume that the job stayed paused. */
	printf("ended %d, which did not let the job go on in time\n", op->owner.pid);
	kill(op->owner.pid, SIGKILL);
	while (cw_is(op->owner.pid, op->owner.starttime))
		nap();
}

/* Cut the owner process's connections to criu, which then aborts as if the owner process had died. Returns 0 if the
 * owner process may stay alive. */
static int disconnect_owner(const struct cw_operation *op)
{
	int pidfd = (int)syscall(SYS_pidfd_open, op->owner.pid, 0), failed = pidfd < 0;

	for (int i = 0; !failed && i < op->sockets; i++) {
		struct stat stat;
		int sock = (int)syscall(SYS_pidfd_getfd, pidfd, op->socket[i].fd, 0);
		if (sock < 0) {
			failed = errno != EBADF; /* it has closed it */
			continue;
		}
		if (!fstat(sock, &stat) && stat.st_ino == op->socket[i].inode)
			shutdown(sock, SHUT_RDWR);
		close(sock);
	}
	if (pidfd >= 0)
		close(pidfd);
	return failed;
}

/* Take over the job from a stopped or hung owner process. It may wake up at any moment and must know that it has
 * lost control. We notify it first, and it checks before each action on the job. */
static void take_over(const struct cw_operation *op, int told)
{
	static const char acted[] = "acted\n";

	if (op->gpus || write(told, acted, sizeof(acted) - 1) < 0 || disconnect_owner(op)) {
		kill_owner(op);
		return;
	}
	printf("took the job from %d, which was stopped or hung in a pause that was too long\n", op->owner.pid);
}

/* The criu that was started leads a process group. A stopped member cannot abort. */
static int criu_lives(const struct cw_operation *op)
{
	struct cw_pids all = { 0 };
	struct cw_stat stat;
	int alive = 0;

	if (!op->criu.pid || cw_all_pids(&all))
		return 0;
	for (size_t i = 0; i < all.count; i++) {
		if (cw_stat(all.pid[i], &stat) || stat.pgrp != op->criu.pid || stat.state == 'Z' ||
		    stat.state == 'X' || stat.starttime < op->criu.starttime)
			continue;
		alive = 1;
		if (stat.state == 'T')
			kill(all.pid[i], SIGCONT);
	}
	cw_pids_free(&all);
	return alive;
}

/* criu aborts by itself when its owner process is gone. Returns whether it had to be killed. */
static int wait_for_criu(const struct cw_operation *op)
{
	int64_t limit = now_ms() + op->give_up_ms;
	int killed = 0;

	while (criu_lives(op)) {
		if (now_ms() > limit) {
			killed = 1;
			kill(-op->criu.pid, SIGKILL);
		}
		nap();
	}
	if (killed)
		printf("killed criu, which did not give up in time: the job may be harmed\n");
	return killed;
}

static void delete_named(const struct cw_operation *op, const char *name)
{
	if (!name[0])
		return;
	if (op->netns >= 0 && setns(op->netns, CLONE_NEWNET)) {
		printf("can't enter the job's network namespace: %s\n", strerror(errno));
		return;
	}
	if (op->restore && op->lock_table[0])
		cw_connections_end(name); /* they would speak to peers that live on */
	if (!cw_table_delete(name))
		printf("deleted table inet %s\n", name);
}

static void delete_table(const struct cw_operation *op, const char *id)
{
	char name[64];

	/* criu truncates the name to 31 characters, "inet " included (criu/netfilter.c, table[32]). */
	snprintf(name, sizeof(name), "CRIU-%.21s", id);
	if (id[0])
		delete_named(op, name);
}

/* In a child, which may be killed or may hang without ending the repair. Returns whether it has succeeded. */
static int resume_in_child(const char *folder, const struct cw_operation *op, const struct cw_pids *tree)
{
	char notes[PATH_MAX], journals[PATH_MAX];
	struct cw_resume_order order = { CW_RESUME_CONTINUE, *tree, op->stopped_before, notes, journals };
	int status;

	snprintf(notes, sizeof(notes), "%s/images/calls.img", folder);
	snprintf(journals, sizeof(journals), "%s/..", folder);
	pid_t child = fork();
	if (!child) {
		alarm(RESUME_SECONDS);
		_exit(cw_resume(&order) ? FAILED : OK);
	}
	return child > 0 && waitpid(child, &status, 0) == child && !status;
}

static void resume_tree(const char *folder, const struct cw_operation *op, const struct cw_pids *tree)
{
	struct cw_stat stat;

	for (size_t i = tree->count; i-- > 0;)
		if (!cw_operation_stopped_before(op, tree->pid[i]) && !cw_stat(tree->pid[i], &stat) && stat.state == 'T')
			printf("continued %d\n", tree->pid[i]);
	/* The second try repairs what the death of the first has left. */
	if (resume_in_child(folder, op, tree) || resume_in_child(folder, op, tree))
		return;
	printf("could not hide the stop from the job; sending SIGCONT\n");
	for (size_t i = tree->count; i-- > 0;)
		if (!cw_operation_stopped_before(op, tree->pid[i]))
			kill(tree->pid[i], SIGCONT);
}

/* Returns whether a task could not be repaired. */
static int repair_from_journal(const struct cw_operation *op, struct cw_pids *tree, int lives)
{
	struct cw_journal journal;

	if (op->journal < 0 || cw_journal_map(op->journal, &journal))
		return 0; /* nothing was injected yet */
	int harmed = cw_repair_tasks(&journal, op->space, op->criu.starttime, tree) < 0;
	/* List the tree again, without the killed processes. */
	tree->count = 0;
	harmed |= lives && cw_operation_tree(op, tree);
	journal.head->criu_run_id[sizeof(journal.head->criu_run_id) - 1] = 0;
	if (!op->resumed)
		delete_table(op, journal.head->criu_run_id);
	cw_journal_unmap(&journal);
	return harmed;
}

static int repair_take(const char *folder, struct cw_operation *op)
{
	struct cw_pids tree = { 0 };
	int harmed = wait_for_criu(op);
	/* A job that has ended may have left shadows and a table. */
	int lives = cw_is(op->root.pid, op->root.starttime);

	if (lives && cw_operation_tree(op, &tree))
		return FAILED;
	harmed |= repair_from_journal(op, &tree, lives);
	if (!op->resumed)
		delete_named(op, op->lock_table);
	if (lives && !op->resumed) {
		/* criu leaves these only if it did not exit by itself. */
		if (cw_clear_tcp_repair(&tree) > 0)
			harmed = 1;
		harmed |= cw_repair_sve(folder, &tree) < 0;
		cw_remove_link_remaps(&tree);
		resume_tree(folder, op, &tree);
	}
	cw_pids_free(&tree);
	return harmed && lives ? HARMED : OK;
}

/* Killing a restored tree's init kills the whole tree, including criu. */
static int repair_restore(struct cw_operation *op)
{
	if (op->resumed)
		return OK;
	if (cw_is(op->root.pid, op->root.starttime)) {
		struct cw_pids tree = { 0 };
		/* A socket in repair mode is freed at its close, and sends nothing (net/ipv4/tcp.c, __tcp_close). */
		if (!cw_tree(op->root.pid, &tree))
			cw_set_tcp_repair(&tree);
		cw_pids_free(&tree);
		printf("ended the half-made tree below %d\n", op->root.pid);
		kill(op->root.pid, SIGKILL);
		while (cw_is(op->root.pid, op->root.starttime))
			nap();
	}
	delete_table(op, op->table);
	delete_named(op, op->lock_table);
	return OK;
}

static int repair_operation(const char *folder, struct cw_operation *op)
{
	char path[PATH_MAX];

	/* The owner process may have begun a repair before it was stopped: one at a time. */
	snprintf(path, sizeof(path), "%s/guard", folder);
	int lock = open(path, O_RDONLY | O_CLOEXEC);
	if (lock >= 0)
		flock(lock, LOCK_EX);
	/* Pick up the latest lines. */
	int outcome = FAILED;
	if (!cw_operation_read(folder, op))
		outcome = op->restore ? repair_restore(op) : repair_take(folder, op);
	else if (errno == ENOENT)
		outcome = OK;
	if (lock >= 0)
		close(lock);
	return outcome;
}

/* Write nothing to disk until the job runs: the disk may be what hangs. */
static int copy_text(int from, int to)
{
	char block[1 << 12];
	ssize_t n;

	for (off_t at = 0; (n = pread(from, block, sizeof(block), at)) > 0; at += n)
		if (write(to, block, (size_t)n) != n)
			return -1;
	return n < 0 ? -1 : 0;
}

static int watch_and_repair(const char *folder, const char *log_path, struct cw_operation *op)
{
	mlockall(MCL_CURRENT | MCL_FUTURE);
	umask(077); /* logs reveal the job's files and peers */
	int log = open(log_path, O_WRONLY | O_CREAT | O_APPEND | O_NOFOLLOW | O_CLOEXEC, 0600);
	int text = memfd_create("guard.log", MFD_CLOEXEC), told = fcntl(STDOUT_FILENO, F_DUPFD_CLOEXEC, 3);
	if (log < 0 || text < 0 || told < 0)
		return FAILED;
	printf("ready\n");
	if (dup2(text, STDOUT_FILENO) < 0)
		return FAILED;
	enum owner_state owner_state = watch(folder, op);
	if (owner_state == DONE)
		return OK;
	if (owner_state == SILENT)
		take_over(op, told);
	else
		kill_owner(op);
	/* The owner process held this until now, and a sleeping one still does. `doctor --fix` takes it too. */
	int lock = open(folder, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	if (lock >= 0)
		flock(lock, owner_state == SILENT && cw_is(op->owner.pid, op->owner.starttime) ? LOCK_EX | LOCK_NB :
											      LOCK_EX);
	int outcome = repair_operation(folder, op);
	if (!op->restore && outcome != FAILED)
		cw_operation_mark_resumed(folder);
	copy_text(text, log);
	cw_operation_keep_logs(folder, log_path);
	cw_operation_remove_folder(folder);
	return outcome;
}

int main(int argc, char **argv)
{
	struct cw_operation op = CW_OPERATION_NONE;
	int now = argc == 3 && !strcmp(argv[1], "--now");

	if (argc >= 3 && !strcmp(argv[1], "--silence")) {
		for (char **pid = argv + 3; *pid; pid++)
			cw_set_tcp_repair(&(struct cw_pids){ .pid = &(pid_t){ atoi(*pid) }, .count = 1 });
		cw_connections_end(argv[2]);
		return OK;
	}
	if (!now && (argc != 4 || strcmp(argv[1], "--log"))) {
		fprintf(stderr, "usage: cw-guard --now FOLDER | --log FILE FOLDER\n");
		return FAILED;
	}
	const char *folder = argv[argc - 1];
	setvbuf(stdout, NULL, _IOLBF, 0);
	/* Ctrl-C is meant for the command; a repair is not left half done. */
	for (const int *s = (int[]){ SIGHUP, SIGINT, SIGTERM, SIGPIPE, 0 }; *s; s++)
		signal(*s, SIG_IGN);
	if (cw_operation_read(folder, &op)) {
		if (now && errno == ENOENT)
			return OK; /* another process got there first */
		fprintf(stderr, "cw-guard: %s/guard: %s\n", folder, strerror(errno));
		return FAILED;
	}
	if (chdir("/"))
		return FAILED;
	return now ? repair_operation(folder, &op) : watch_and_repair(folder, argv[2], &op);
}
