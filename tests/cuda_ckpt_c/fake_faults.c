/* Faults on demand, from a file with lines `CALL RANK ACTION [once]`. RANK -1 is any.
 *
 * Actions: hang, crash, kill, slow, an error number, stop (somebody stops the process just then), or wait (until the
 * file is removed).
 */
#include "fake.h"

#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* Whether the fault of a line happens now; one that is to happen once leaves a mark. */
static int due(const char *file, const char *line, int once)
{
	char mark[512];
	unsigned int hash = 5381;

	for (const char *c = line; *c; c++)
		hash = hash * 33 + (unsigned char)*c;
	snprintf(mark, sizeof(mark), "%s.%08x", file, hash);
	int fd = once ? open(mark, O_CREAT | O_EXCL | O_CLOEXEC, 0600) : 0;
	if (once && fd >= 0)
		close(fd);
	return fd >= 0;
}

int fake_fault(const char *variable, const char *call, int pid, int rank)
{
	const char *path = getenv(variable);
	char line[128], name[32], action[32], once[8];
	int wanted, result = 0;
	FILE *file = path ? fopen(path, "re") : NULL;

	while (file && fgets(line, sizeof(line), file)) {
		once[0] = 0;
		if (sscanf(line, "%31s %d %31s %7s", name, &wanted, action, once) < 3 || strcmp(name, call) ||
		    (wanted != -1 && wanted != rank) || !due(path, line, once[0]))
			continue;
		if (!strcmp(action, "hang"))
			for (;;)
				pause();
		if (!strcmp(action, "crash"))
			abort();
		if (!strcmp(action, "kill"))
			kill(pid, SIGKILL);
		if (!strcmp(action, "stop"))
			kill(pid, SIGSTOP);
		if (!strcmp(action, "slow"))
			usleep(300000);
		while (!strcmp(action, "wait") && !access(path, F_OK))
			usleep(10000);
		result = atoi(action);
	}
	if (file)
		fclose(file);
	return result;
}
