/* cw-resume JOURNALS NOTES: undoes the stop of a tree (resume/resume.h). It is started before the pause.
 *
 * Each line of stdin is an order: `note`, `repair`, `restored` or `continue`, and then pids, parents first. Those
 * that somebody else had stopped are negative. It answers each with an errno on a line, which is 0 for success.
 */
#define _GNU_SOURCE
#include "../resume/resume.h"

#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/stat.h>

static int parse(char *line, struct cw_resume_order *order)
{
	static const char *const steps[] = {
		[CW_RESUME_NOTE] = "note",
		[CW_RESUME_REPAIR] = "repair",
		[CW_RESUME_RESTORED] = "restored",
		[CW_RESUME_CONTINUE] = "continue",
	};
	const char *word = strsep(&line, " \n");
	int err = -EINVAL;

	for (size_t i = 0; i < sizeof(steps) / sizeof(*steps); i++)
		if (!strcmp(word, steps[i])) {
			order->step = (enum cw_resume_step)i;
			err = 0;
		}
	for (long pid; !err && (pid = strtol(line, &line, 10));)
		err = cw_pids_add(pid < 0 ? &order->stopped_before : &order->processes, (pid_t)labs(pid));
	return err;
}

int main(int argc, char **argv)
{
	char *line = NULL;
	size_t room = 0;

	if (argc != 3) {
		fprintf(stderr, "usage: cw-resume JOURNALS NOTES\n");
		return 2;
	}
	/* An order is not left half done, and the threads that we release first must not take our CPU. */
	for (const int *s = (int[]){ SIGHUP, SIGINT, SIGTERM, SIGPIPE, 0 }; *s; s++)
		signal(*s, SIG_IGN);
	setpriority(PRIO_PROCESS, 0, -20);
	umask(077);
	/* A line without its end is from a command that has died while it wrote. */
	while (getline(&line, &room, stdin) > 0 && strchr(line, '\n')) {
		struct cw_resume_order order = { .journals = argv[1], .notes = argv[2] };
		int err = parse(line, &order);

		printf("%d\n", -(err ? err : cw_resume(&order)));
		fflush(stdout);
		cw_pids_free(&order.processes);
		cw_pids_free(&order.stopped_before);
	}
	free(line);
	return 0;
}
