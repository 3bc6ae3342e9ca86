#define _GNU_SOURCE
#include "signals.h"

#include "../base/arch.h"

#include <fcntl.h>
#include <inttypes.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <ucontext.h>
#include <unistd.h>

#define BIT(signal) (1ull << ((signal) - 1))
#define ONLY_SIGCHLD ~(BIT(SIGCHLD) | BIT(SIGKILL) | BIT(SIGSTOP)) /* a mask, as the kernel reports it */

/* Whether a signal is pending for a thread, or with PTRACE_PEEKSIGINFO_SHARED for its process. */
static int is_pending(pid_t tid, unsigned queue, int signal, siginfo_t *info)
{
	struct __ptrace_peeksiginfo_args next = { .flags = queue, .nr = 1 };

	for (; ptrace(PTRACE_PEEKSIGINFO, tid, &next, info) == 1; next.off++)
		if (info->si_signo == signal)
			return 1;
	return 0;
}

/* Let a thread go on in the kernel until it is about to take a pending signal, and cancel that. Other signals that
 * come first take effect, but no handler runs yet: the thread does not leave the kernel while one is pending. */
static void discard(struct cw_held_thread *thread, unsigned queue, int signal)
{
	siginfo_t info;

	/* Look again each time. A SIGCONT cancels a pending SIGSTOP, and makes the thread report a stop. */
	while (thread->signal != signal && is_pending(thread->tid, queue, signal, &info)) {
		/* criu leaves a SIGSTOP pending. The process is stopped without it. */
		long passed = thread->signal == SIGSTOP ? 0 : thread->signal;
		if (ptrace(PTRACE_CONT, thread->tid, NULL, passed) || cw_held_wait(thread))
			return;
	}
	if (thread->signal == signal)
		thread->signal = 0;
}

/* A thread that is not in the middle of taking a signal; NULL if there is none. */
static struct cw_held_thread *idle_thread(const struct cw_held_process *process)
{
	for (size_t i = 0; i < process->count; i++)
		if (process->thread[i].tid && !process->thread[i].signal)
			return &process->thread[i];
	return NULL;
}

/* -- SIGCHLD --------------------------------------------------------------------------- */

/* The journal of a changed mask: the file `signal-mask.PID`. */
struct saved_mask {
	uint64_t starttime, mask, sp;
	int64_t tid;
};

static const char *journal_path(char path[PATH_MAX], const char *journals, pid_t pid)
{
	snprintf(path, PATH_MAX, "%s/signal-mask.%d", journals, pid);
	return path;
}

static int write_journal(const char *path, pid_t pid, pid_t tid, struct saved_mask *saved)
{
	struct user_regs_struct regs;
	struct cw_stat stat;

	if (cw_stat(pid, &stat) || cw_get_regs(tid, &regs))
		return -1;
	*saved = (struct saved_mask){ .starttime = stat.starttime, .sp = CW_SP(regs), .tid = tid };
	if (ptrace(PTRACE_GETSIGMASK, tid, sizeof(saved->mask), &saved->mask))
		return -1;
	int fd = open(path, O_WRONLY | O_CREAT | O_TRUNC | O_NOFOLLOW | O_CLOEXEC, 0600);
	if (fd < 0)
		return -1;
	int is_written = write(fd, saved, sizeof(*saved)) == sizeof(*saved);
	close(fd);
	if (!is_written)
		unlink(path);
	return is_written ? 0 : -1;
}

void cw_repair_mask(const struct cw_held_process *process, const char *journals)
{
	struct user_regs_struct regs;
	struct saved_mask saved;
	char path[PATH_MAX];
	uint64_t mask;

	int fd = open(journal_path(path, journals, process->pid), O_RDONLY | O_NOFOLLOW | O_CLOEXEC);
	if (fd < 0)
		return;
	int is_whole = read(fd, &saved, sizeof(saved)) == sizeof(saved);
	close(fd);
	pid_t tid = is_whole && cw_is(process->pid, saved.starttime) ? (pid_t)saved.tid : 0;
	if (tid && !cw_get_regs(tid, &regs) && !ptrace(PTRACE_GETSIGMASK, tid, sizeof(mask), &mask)) {
		/* Without a tracer to cancel it, the thread may have taken the SIGCHLD. Its handler is then about to
		 * run, and will return to the mask in its frame. */
		uint64_t in_frame = CW_HANDLERS_CONTEXT(regs) + offsetof(ucontext_t, uc_sigmask);
		if (CW_SP(regs) == saved.sp && mask == ONLY_SIGCHLD)
			ptrace(PTRACE_SETSIGMASK, tid, sizeof(saved.mask), &saved.mask);
		else if ((uint64_t)ptrace(PTRACE_PEEKDATA, tid, in_frame, NULL) == ONLY_SIGCHLD)
			ptrace(PTRACE_POKEDATA, tid, in_frame, saved.mask);
	}
	unlink(path);
}

static int is_of_our_stop(const siginfo_t *info, const struct cw_pids *stopped_before)
{
	if (info->si_code != CLD_STOPPED)
		return info->si_code == CLD_CONTINUED;
	for (size_t i = 0; i < stopped_before->count; i++)
		if (cw_ns_pid(stopped_before->pid[i]) == info->si_pid)
			return 0;
	return 1;
}

static int has_ended_child(pid_t pid)
{
	struct cw_pids children = { 0 };
	struct cw_stat stat;
	int has_one = !!cw_children(pid, &children); /* in doubt, a signal too many */

	for (size_t i = 0; !has_one && i < children.count; i++)
		has_one = !cw_stat(children.pid[i], &stat) && stat.state == 'Z';
	cw_pids_free(&children);
	return has_one;
}

void cw_drop_sigchld(struct cw_held_process *process, const struct cw_pids *stopped_before, const char *journals)
{
	const uint64_t only_sigchld = ONLY_SIGCHLD;
	struct cw_held_thread *thread = idle_thread(process);
	struct saved_mask saved;
	char path[PATH_MAX];
	siginfo_t info;

	/* Another thread could take the signal first, and ours would then run with the changed mask. */
	if (!thread || process->has_awake_threads || process->has_untraced_threads)
		return;
	if (!is_pending(thread->tid, PTRACE_PEEKSIGINFO_SHARED, SIGCHLD, &info) || !is_of_our_stop(&info, stopped_before))
		return;
	/* While one SIGCHLD is pending, the kernel drops the next (signal(7)). So ours may stand for an exit too. */
	int hides_exit = has_ended_child(process->pid);
	/* The mask changes since a reader of a signalfd blocks SIGCHLD, and since no other signal may act yet. */
	if (write_journal(journal_path(path, journals, process->pid), process->pid, thread->tid, &saved))
		return;
	if (!ptrace(PTRACE_SETSIGMASK, thread->tid, sizeof(only_sigchld), &only_sigchld))
		discard(thread, PTRACE_PEEKSIGINFO_SHARED, SIGCHLD);
	if (hides_exit)
		kill(process->pid, SIGCHLD);
	ptrace(PTRACE_SETSIGMASK, thread->tid, sizeof(saved.mask), &saved.mask);
	unlink(path);
}

/* -- SIGCONT --------------------------------------------------------------------------- */

/* Whether a process has a SIGSTOP that none of its threads has taken yet. */
static int is_about_to_stop(pid_t pid)
{
	char path[32], line[64];
	uint64_t pending = 0;

	snprintf(path, sizeof(path), "/proc/%d/status", pid);
	FILE *status = fopen(path, "re");
	if (!status)
		return 0;
	while (fgets(line, sizeof(line), status) && sscanf(line, "ShdPnd: %" SCNx64, &pending) != 1)
		;
	fclose(status);
	return !!(pending & BIT(SIGSTOP));
}

void cw_continue(struct cw_held_process *process)
{
	static const int job_control[] = { SIGCONT, SIGTSTP, SIGTTIN, SIGTTOU };
	struct cw_held_thread *thread = idle_thread(process);
	uint64_t foreign = 0;
	siginfo_t info;

	for (size_t i = 0; i < process->count; i++)
		if (process->thread[i].signal == SIGSTOP) /* ours, which the SIGCONT can't cancel any more */
			process->thread[i].signal = 0;
	if (!thread) {
		if (process->count || process->has_untraced_threads || is_about_to_stop(process->pid))
			kill(process->pid, SIGCONT);
		return;
	}
	for (size_t i = 0; i < sizeof(job_control) / sizeof(*job_control); i++)
		if (is_pending(thread->tid, PTRACE_PEEKSIGINFO_SHARED, job_control[i], &info))
			foreign |= BIT(job_control[i]);
	/* Sending SIGCONT ends the stop at once, and sending a stop signal takes a pending SIGCONT back (kernel/signal.c,
	 * prepare_signal). SIGSTOP can't be blocked, so we can always cancel it. If we die before that, the process stops
	 * again, and the guard continues it. */
	syscall(SYS_tgkill, process->pid, thread->tid, SIGCONT);
	syscall(SYS_tgkill, process->pid, thread->tid, SIGSTOP);
	discard(thread, 0, SIGSTOP);
	/* The two have also taken back what somebody else had sent in the pause. */
	for (size_t i = 0; i < sizeof(job_control) / sizeof(*job_control); i++)
		if (foreign & BIT(job_control[i]))
			kill(process->pid, job_control[i]);
}
