#define _GNU_SOURCE
#include "resume.h"

#include "../base/arch.h"
#include "calls.h"
#include "held.h"
#include "signals.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#define MAGIC_BYTES (sizeof(CW_CALLS_MAGIC) - 1)

struct notes {
	int exist;
	struct cw_call_note *note;
	size_t count, next;
	FILE *new_file; /* only for CW_RESUME_NOTE */
};

/* Without notes, as in a snapshot of an older release, the threads stay as criu has left them. */
static void read_notes(const char *path, struct notes *notes)
{
	char magic[MAGIC_BYTES];
	struct stat status;
	FILE *file = fopen(path, "re");

	if (!file)
		return;
	if (!fstat(fileno(file), &status) && fread(magic, sizeof(magic), 1, file) == 1 &&
	    !memcmp(magic, CW_CALLS_MAGIC, sizeof(magic)) && (notes->note = malloc((size_t)status.st_size))) {
		notes->count = fread(notes->note, sizeof(*notes->note), (size_t)status.st_size / sizeof(*notes->note), file);
		notes->exist = 1;
	}
	fclose(file);
}

/* Threads come in the order of their notes, so the search begins after the last match. */
static void apply_note(struct notes *notes, pid_t ns_pid, pid_t tid, struct user_regs_struct *regs, int is_restored)
{
	for (size_t tried = 0; tried < notes->count; tried++) {
		size_t i = (notes->next + tried) % notes->count;
		if (notes->note[i].pid == ns_pid && cw_call_put_back(tid, regs, &notes->note[i], is_restored)) {
			notes->next = i + 1;
			return;
		}
	}
}

static void continue_calls(const struct cw_held_process *process, struct notes *notes, int is_restored)
{
	pid_t ns_pid = notes->count || notes->new_file ? cw_ns_pid(process->pid) : 0;

	for (size_t i = 0; i < process->count; i++) {
		struct user_regs_struct regs, before;
		pid_t tid = process->thread[i].tid;
		struct cw_call_note note;

		if (cw_get_regs(tid, &before))
			continue;
		regs = before;
		apply_note(notes, ns_pid, tid, &regs, is_restored);
		cw_call_continue(tid, &regs);
		if (memcmp(&regs, &before, sizeof(regs)) && cw_set_regs(tid, &regs))
			continue;
		if (notes->new_file && cw_call_describe(tid, &regs, &note)) {
			note.pid = ns_pid;
			fwrite(&note, sizeof(note), 1, notes->new_file);
		}
	}
}

/* The guard may act while the cw-resume of a command that has died is still at work. A thread has only one tracer.
 * Returns a descriptor to close, or -1. */
static int lock_tree(const struct cw_resume_order *order)
{
	char *folder = strdup(order->notes), *end = folder ? strrchr(folder, '/') : NULL;
	int fd = -1;

	if (end) {
		*end = 0;
		fd = open(folder, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	}
	if (fd >= 0)
		flock(fd, LOCK_EX);
	free(folder);
	return fd;
}

static int undo_stop(const struct cw_resume_order *order, struct cw_held_process *held, struct notes *notes)
{
	int is_stopped = notes->exist || order->step != CW_RESUME_CONTINUE, err = 0;
	size_t count = 0;

	for (size_t i = 0; !err && i < order->processes.count; i++)
		if (!cw_pids_has(&order->stopped_before, order->processes.pid[i]))
			err = cw_hold(&held[count++], order->processes.pid[i], is_stopped);
	for (size_t i = 0; !err && i < count; i++) {
		cw_repair_mask(&held[i], order->journals);
		continue_calls(&held[i], notes, order->step == CW_RESUME_RESTORED);
	}
	/* A restore has stopped even those anew that somebody else had stopped, and their parents know of that stop. */
	const struct cw_pids none = { 0 };
	const struct cw_pids *stopped_by_others = order->step == CW_RESUME_RESTORED ? &none : &order->stopped_before;
	/* Children first: continuing one gives its parent a SIGCHLD. Nothing runs before all are done. */
	for (size_t i = count; !err && i-- > 0;) {
		cw_drop_sigchld(&held[i], stopped_by_others, order->journals);
		if (order->step == CW_RESUME_CONTINUE)
			cw_continue(&held[i]);
	}
	for (size_t i = count; i-- > 0;)
		cw_release(&held[i]);
	for (size_t i = 0; i < count; i++) {
		if (order->step != CW_RESUME_CONTINUE)
			cw_await_stop(&held[i]);
		free(held[i].thread);
	}
	return err;
}

int cw_resume(const struct cw_resume_order *order)
{
	struct cw_held_process *held = calloc(order->processes.count + 1, sizeof(*held));
	struct notes notes = { 0 };

	if (!held)
		return -ENOMEM;
	int lock = lock_tree(order), err = 0;
	if (order->step != CW_RESUME_NOTE)
		read_notes(order->notes, &notes);
	else if ((notes.new_file = fopen(order->notes, "we")))
		fputs(CW_CALLS_MAGIC, notes.new_file);
	else
		err = -errno;
	if (!err)
		err = undo_stop(order, held, &notes);
	if (notes.new_file && (ferror(notes.new_file) | fclose(notes.new_file)))
		err = -EIO;
	if (lock >= 0)
		close(lock);
	free(notes.note);
	free(held);
	return err;
}
