/* A probe is a process of its own, which the runtime starts in the container. It learns of an excuse by a read lock
 * on the container's root folder, which needs no writable file, and ends with whoever holds it. */
#define _GNU_SOURCE
#include "probe.h"

#include "network_probe.h"
#include "standby.h"

#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

/* The locked bytes. */
enum {
	EXCUSED = 0x63770000, /* coordinator/node/jobs/pod_probes.py locks it, too */
	WRAPPER, /* its lock tells the wrapper's pid */
	STARTED_LATE, /* plus the second in which the job has begun, if the kubelet may have taken it for started earlier */
};
/* By this signal a probe reports to the wrapper. Its value is REPORT, plus FAILURES if it has failed, or
 * UNTRIED if it has succeeded only by an excuse. */
#define REPORT_SIGNAL SIGRTMAX
enum { REPORT = 0x63770000, UNTRIED = 0xFFFF };
/* For so many seconds a probe waits for an excuse to end. So a usual start or pause changes no result. */
enum { PATIENCE = 3 };
enum { LOOK_NS = 20 * 1000 * 1000 };

static double excused_since;
static int failures, has_failed;
static int is_unproven; /* the job runs, has not passed a probe, and has no mark STARTED_LATE */

static int root_folder(void)
{
	static int folder = -1;

	if (folder < 0)
		folder = open("/", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	return folder;
}

/* A length of 0 means all later bytes. */
static void set_lock(short type, off_t start, off_t length)
{
	fcntl(root_folder(), F_OFD_SETLK, &(struct flock){ .l_type = type, .l_start = start, .l_len = length });
}

/* Return a lock in this range, or only zeros. */
static struct flock find_lock(off_t start, off_t length)
{
	struct flock lock = { .l_type = F_WRLCK, .l_start = start, .l_len = length };

	return fcntl(root_folder(), F_OFD_GETLK, &lock) || lock.l_type == F_UNLCK ? (struct flock){ 0 } : lock;
}

void cw_excuse_probes(void)
{
	excused_since = cw_now();
	is_unproven = 0;
	set_lock(F_RDLCK, EXCUSED, 1);
	set_lock(F_UNLCK, STARTED_LATE, 0);
}

static void mark_late_start(void)
{
	set_lock(F_RDLCK, STARTED_LATE + (off_t)cw_now(), 1);
	is_unproven = 0;
}

void cw_end_excuse(void)
{
	static int has_had_job;

	is_unproven = 1;
	if (has_had_job || cw_now() >= excused_since + PATIENCE)
		mark_late_start();
	fcntl(root_folder(), F_SETLK, &(struct flock){ .l_type = F_RDLCK, .l_start = WRAPPER, .l_len = 1 });
	set_lock(F_UNLCK, EXCUSED, 1);
	has_had_job = 1;
}

int cw_note_probe(const struct signalfd_siginfo *info)
{
	int fatal_count = info->ssi_int & UNTRIED;

	if ((int)info->ssi_signo != REPORT_SIGNAL || info->ssi_int - fatal_count != REPORT)
		return 0;
	if (fatal_count == UNTRIED) {
		if (is_unproven) /* a take has paused a job that is still starting, and its startup probe is over */
			mark_late_start();
		fatal_count = 0;
	}
	is_unproven &= fatal_count != 0;
	failures = fatal_count ? failures + 1 : 0;
	has_failed |= fatal_count && failures >= fatal_count;
	return 1;
}

int cw_has_failed_probes(void)
{
	return has_failed;
}

static void report(int fatal_count, int status)
{
	pid_t wrapper = find_lock(WRAPPER, 1).l_pid;
	int value = status == UNTRIED ? UNTRIED : status ? fatal_count : 0;

	if (wrapper > 0 && fatal_count > 0 && fatal_count < UNTRIED)
		sigqueue(wrapper, REPORT_SIGNAL, (union sigval){ .sival_int = REPORT + value });
}

static int is_excused(void)
{
	return find_lock(EXCUSED, 1).l_start != 0;
}

static int is_starting(double startup)
{
	off_t mark = find_lock(STARTED_LATE, 0).l_start;

	return mark && startup > 0 && cw_now() < (double)(mark - STARTED_LATE) + startup;
}

static _Noreturn void become_original(char **words)
{
	setpgid(0, 0);
	if (strcmp(words[0], "exec"))
		exit(cw_probe_port(words[1], words[2], words[2] ? words + 3 : NULL));
	execvp(words[1], words + 1);
	cw_log("%s could not be executed: %s", words[1], strerror(errno));
	_exit(127);
}

/* Return its exit status. It is ended at its timeout, and as UNTRIED by an excuse: its connection would hinder a take. */
static int run_original(char **words, double timeout)
{
	double deadline = cw_now() + timeout;
	sigset_t exits, mask;
	int status;

	sigemptyset(&exits);
	sigaddset(&exits, SIGCHLD);
	sigprocmask(SIG_BLOCK, &exits, &mask);
	pid_t original = fork();
	if (original < 0)
		return EXIT_ABORTED;
	if (!original) {
		sigprocmask(SIG_SETMASK, &mask, NULL);
		become_original(words);
	}
	setpgid(original, 0);
	while (!waitpid(original, &status, WNOHANG)) {
		int has_excuse = is_excused();

		if (has_excuse || cw_now() > deadline) {
			kill(-original, SIGKILL);
			waitpid(original, NULL, 0);
			if (!has_excuse)
				cw_log("the probe has not ended within %g s", timeout);
			return has_excuse ? UNTRIED : 1;
		}
		sigtimedwait(&exits, NULL, &(struct timespec){ .tv_nsec = LOOK_NS });
	}
	return WIFSIGNALED(status) ? 128 + WTERMSIG(status) : WEXITSTATUS(status);
}

static int run_unless_excused(char **words, double timeout, double startup)
{
	for (double deadline = cw_now() + PATIENCE; is_excused();) {
		if (cw_now() > deadline)
			return UNTRIED;
		nanosleep(&(struct timespec){ .tv_nsec = LOOK_NS }, NULL);
	}
	int status = run_original(words, timeout);
	return is_excused() || is_starting(startup) ? UNTRIED : status;
}

static int is_valid(int count, char **words)
{
	if (count < 5 || atof(words[0]) <= 0)
		return 0;
	return !strcmp(words[3], "exec") || !strcmp(words[3], count == 5 ? "tcp" : "http");
}

int cw_probe(int count, char **words)
{
	if (!is_valid(count, words)) {
		cw_log("these are not the words of a probe.\nFix: leave --probe to the chart's admission.");
		return EXIT_USAGE;
	}
	int status = run_unless_excused(words + 3, atof(words[0]), atof(words[1]));
	report(atoi(words[2]), status);
	return status == UNTRIED ? 0 : status;
}
