/* The bundle's bin/cw-snapshot: starts the bundle's Python as cli/entry.py starts an installed one.
 *
 * Not a script, because jobs inherit our environment, and a shell adds variables and drops others.
 */
#define _GNU_SOURCE
#include <err.h>
#include <libgen.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int main(int argc, char **argv)
{
	char *self = realpath("/proc/self/exe", NULL);
	if (!self)
		err(1, "/proc must be mounted: /proc/self/exe");

	char **words = calloc(argc + 5, sizeof(*words));
	if (!words || asprintf(&words[0], "%s/libexec/python3", dirname(dirname(self))) < 0)
		err(1, "can't start");
	words[1] = "-I";
	words[2] = "-m";
	words[3] = "cw_snapshot.cli";
	memcpy(words + 4, argv + 1, argc * sizeof(*words));

	if (!getenv("OPENBLAS_NUM_THREADS")) {
		setenv("OPENBLAS_NUM_THREADS", "1", 1);
		setenv("CW_SNAPSHOT_OWN_OPENBLAS", "1", 1);
	}
	sigset_t interrupt;
	sigemptyset(&interrupt);
	sigaddset(&interrupt, SIGINT);
	sigprocmask(SIG_BLOCK, &interrupt, NULL);
	execv(words[0], words);
	err(1, "this program must stay in its bundle (a symbolic link to it works): %s", words[0]);
}
