#define _GNU_SOURCE
#include "repair.h"

#include "../base/inject.h"
#include "../base/sve.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/ptrace.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define GONE_MS 2000 /* a killed process is gone long before */

static void nap(long ms)
{
	struct timespec time = { .tv_nsec = ms * 1000000L };

	nanosleep(&time, NULL);
}

static int stop_and_trace(pid_t pid)
{
	int status;

	if (ptrace(PTRACE_SEIZE, pid, NULL, 0L) || ptrace(PTRACE_INTERRUPT, pid, NULL, NULL))
		return -errno;
	while (waitpid(pid, &status, __WALL) < 0)
		if (errno != EINTR)
			return -errno;
	return WIFSTOPPED(status) ? 0 : -ESRCH;
}

/* -- what the shadow maker has left ---------------------------------------------------- */

/* The search for the copies of a journal's tasks. */
struct copy_search {
	struct cw_journal *journal;
	uint64_t space, since;
	struct cw_pids killed; /* pids in `space` */
};

/* Whether a process has the stub of a dirty task in its text. We only read: it may be anybody's, and a tracer
 * would interrupt its calls, or wait for ever for it to stop. */
static int has_a_stub(const struct cw_journal *journal, pid_t pid)
{
	char path[32];
	int found = 0;

	snprintf(path, sizeof(path), "/proc/%d/mem", pid);
	for (uint32_t i = 0; !found && i < journal->head->count; i++) {
		const struct cw_journal_entry *entry = &journal->entry[i];
		int memory = entry->state == CW_STATE_DIRTY ? open(path, O_RDONLY | O_CLOEXEC) : -1;
		uint64_t word;

		if (memory < 0)
			continue;
		found = pread(memory, &word, sizeof(word), (off_t)entry->stub_addr) == sizeof(word) &&
			word == CW_STUB(entry->text_word);
		close(memory);
	}
	return found;
}

static struct cw_journal_entry *entry_of(const struct cw_journal *journal, pid_t ns_pid)
{
	for (uint32_t i = 0; i < journal->head->count; i++)
		if (journal->entry[i].pid == ns_pid)
			return &journal->entry[i];
	return NULL;
}

static int is_journaled_copy(const struct cw_journal *journal, pid_t ns_pid)
{
	for (uint32_t i = 0; i < journal->head->count; i++)
		if (journal->entry[i].shadow == ns_pid ||
		    (journal->entry[i].middle == ns_pid && journal->entry[i].state == CW_STATE_DIRTY))
			return 1;
	return 0;
}

static int is_leftover_copy(const struct copy_search *search, pid_t pid, pid_t ns_pid, const struct cw_stat *stat)
{
	if (entry_of(search->journal, ns_pid) || stat->state == 'Z' || stat->state == 'X')
		return 0;
	if (!strcmp(stat->comm, "cw-shadow"))
		return is_journaled_copy(search->journal, ns_pid);
	if (stat->starttime < search->since)
		return 0;
	/* One that is exiting has no text any more, but can't be reaped yet. */
	if (!has_a_stub(search->journal, pid))
		return is_journaled_copy(search->journal, ns_pid) && !cw_inode(pid, "exe");
	/* Its pid may not have been journaled in time. Another take's tasks can have the same stub, but they are
	 * older or have their own tracer. We may be the tracer: a clone that began under criu attaches its child
	 * to whoever traces the parent when it ends (include/linux/ptrace.h, ptrace_init_task). */
	pid_t tracer = cw_tracer(pid);
	return !tracer || tracer == getpid();
}

/* One pass over all processes. */
static int sweep(struct copy_search *search)
{
	struct cw_pids all = { 0 };
	int err = cw_all_pids(&all);

	for (size_t i = 0; !err && i < all.count; i++) {
		pid_t pid = all.pid[i], ns_pid = cw_inode(pid, "ns/pid") == search->space ? cw_ns_pid(pid) : 0;
		struct cw_stat stat;

		if (!ns_pid || cw_pids_has(&search->killed, ns_pid) || cw_stat(pid, &stat) ||
		    !is_leftover_copy(search, pid, ns_pid, &stat) || kill(pid, SIGKILL))
			continue;
		for (int tries = 0; tries < GONE_MS && cw_is(pid, stat.starttime); tries++)
			nap(1);
		waitpid(pid, NULL, __WALL | WNOHANG); /* a tracer must, before the parent can */
		printf("killed %d, left by the shadow maker\n", pid);
		err = cw_pids_add(&search->killed, ns_pid);
	}
	cw_pids_free(&all);
	return err;
}

/* A clone goes on after its tracer's death, and its child is in /proc only once the page tables are copied
 * (kernel/fork.c, copy_process). So a middle that a pass kills may have a shadow that the pass has not seen. */
static void kill_copies(struct copy_search *search)
{
	size_t before;

	do
		before = search->killed.count;
	while (!sweep(search) && search->killed.count > before);
}

/* -- tasks ----------------------------------------------------------------------------- */

static int call_in_task(const struct cw_journal_entry *entry, struct cw_call call)
{
	uint64_t all = ~0ull, stub = CW_STUB(entry->text_word);
	pid_t pid = call.pid;

	if (ptrace(PTRACE_SETOPTIONS, pid, NULL, CW_INJECT_OPTIONS) ||
	    ptrace(PTRACE_SETSIGMASK, pid, (void *)sizeof(all), &all) ||
	    ptrace(PTRACE_POKEDATA, pid, (void *)entry->stub_addr, (void *)stub))
		return -errno;
	return cw_call_run(&call, &entry->regs, entry->stub_addr);
}

static int reap(pid_t pid, const struct cw_journal_entry *entry, pid_t child)
{
	struct cw_call call = { .pid = pid, .nr = SYS_wait4, .arg = { (uint64_t)child, 0, __WALL | WNOHANG } };

	return child ? call_in_task(entry, call) : 0;
}

/* Let a task reap the dead copies, for which the job would never wait: its middle, and as pid 1 of a container
 * everybody's shadows. Some have died without us. A wait for somebody else's child does nothing. */
static int reap_copies(pid_t pid, const struct cw_journal_entry *entry, const struct copy_search *search)
{
	int err = reap(pid, entry, entry->middle);

	for (size_t i = 0; !err && (entry->pid == 1 || !entry->middle) && i < search->killed.count; i++)
		err = reap(pid, entry, search->killed.pid[i]);
	for (uint32_t i = 0; !err && entry->pid == 1 && i < search->journal->head->count; i++)
		err = reap(pid, entry, search->journal->entry[i].shadow);
	return err;
}

/* The SIGSTOP keeps it from running once we detach, before the others are repaired. */
static int hold(pid_t pid)
{
	return kill(pid, SIGSTOP) ? -errno : stop_and_trace(pid);
}

static int restore_task(pid_t pid, struct cw_journal_entry *entry, const struct copy_search *search)
{
	struct cw_call adopt_orphans = { .pid = pid, .nr = SYS_prctl, .arg = { PR_SET_CHILD_SUBREAPER, 1 } };
	int err = reap_copies(pid, entry, search);

	if (!err && entry->is_subreaper)
		err = call_in_task(entry, adopt_orphans);
	if (ptrace(PTRACE_POKEDATA, pid, (void *)entry->stub_addr, (void *)entry->text_word) ||
	    cw_set_regs(pid, &entry->regs) ||
	    ptrace(PTRACE_SETSIGMASK, pid, (void *)sizeof(entry->sigmask), &entry->sigmask))
		err = -errno;
	if (ptrace(PTRACE_DETACH, pid, NULL, NULL) && !err)
		err = -errno;
	if (err)
		return err;
	entry->state = CW_STATE_FAILED;
	printf("repaired %d from the journal\n", pid);
	return 0;
}

static struct cw_journal_entry *dirty_entry(const struct cw_journal *journal, pid_t pid)
{
	pid_t ns_pid = cw_ns_pid(pid);
	struct cw_journal_entry *entry = ns_pid ? entry_of(journal, ns_pid) : NULL;

	return entry && entry->state == CW_STATE_DIRTY ? entry : NULL;
}

static int unrepaired(pid_t pid, int err)
{
	printf("can't repair %d: %s\n", pid, strerror(-err));
	return err;
}

int cw_repair_tasks(struct cw_journal *journal, uint64_t space, uint64_t since, const struct cw_pids *tree)
{
	struct copy_search search = { .journal = journal, .space = space, .since = since };
	struct cw_pids held = { 0 };
	int repaired = 0, failed = 0, err;

	if (!journal->head->count)
		return 0;
	/* First: a task that still runs in the stub may be about to make a middle. */
	for (size_t i = 0; i < tree->count; i++)
		if (dirty_entry(journal, tree->pid[i]) &&
		    ((err = hold(tree->pid[i])) || (err = cw_pids_add(&held, tree->pid[i]))))
			failed = unrepaired(tree->pid[i], err);
	/* Before any text is put back: a middle shares it, and would run the job's code. */
	kill_copies(&search);
	for (size_t i = 0; i < held.count; i++) {
		struct cw_journal_entry *entry = dirty_entry(journal, held.pid[i]);
		if ((err = entry ? restore_task(held.pid[i], entry, &search) : -ESRCH))
			failed = unrepaired(held.pid[i], err);
		else
			repaired++;
	}
	cw_pids_free(&held);
	cw_pids_free(&search.killed);
	return failed ? failed : repaired;
}

#ifdef __aarch64__
static int repair_sve_of(int images, pid_t tid)
{
	struct user_regs_struct regs;
	struct cw_sve sve;

	/* With an incomplete file, criu never touched the thread. */
	if (cw_sve_read(images, cw_ns_pid(tid), &sve) <= 0)
		return 0;
	int err = stop_and_trace(tid);
	if (err)
		return err == -ESRCH ? 0 : err;
	/* If it has run since, the saved state is outdated. */
	if (cw_get_regs(tid, &regs) ||
	    (!memcmp(&regs, &sve.regs, offsetof(struct user_regs_struct, pstate)) && cw_sve_set(tid, &sve)))
		err = -errno;
	ptrace(PTRACE_DETACH, tid, NULL, NULL);
	return err;
}

int cw_repair_sve(const char *folder, const struct cw_pids *tree)
{
	char path[PATH_MAX];
	int failed = 0, err;

	snprintf(path, sizeof(path), "%s/images", folder);
	int images = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	if (images < 0)
		return errno == ENOENT ? 0 : -errno;
	for (size_t i = 0; i < tree->count; i++) {
		snprintf(path, sizeof(path), "/proc/%d/task", tree->pid[i]);
		DIR *threads = opendir(path);
		if (!threads)
			continue;
		for (struct dirent *entry; (entry = readdir(threads));)
			if (entry->d_name[0] != '.' && (err = repair_sve_of(images, atoi(entry->d_name)))) {
				printf("can't repair the SVE registers of %s: %s\n", entry->d_name, strerror(-err));
				failed = err;
			}
		closedir(threads);
	}
	close(images);
	return failed;
}
#else
int cw_repair_sve(const char *folder, const struct cw_pids *tree)
{
	(void)folder, (void)tree;
	return 0;
}
#endif
