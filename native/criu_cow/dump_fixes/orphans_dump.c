/* Shows the dumping criu the job's orphans as children of its root (criu/seize.c, collect_children). */
#define _GNU_SOURCE
#include "../base/orphans.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

static int is_children(const char *name)
{
	const char *last = strrchr(name, '/');

	return last && !strncmp(name, "task/", strlen("task/")) && !strcmp(last, "/children");
}

int cw_may_show_orphans(const char *name)
{
	static int freezing; /* before, the image may not be there yet */

	freezing |= is_children(name);
	return freezing && cw_orphans()->root && (is_children(name) || !strcmp(name, "status"));
}

int cw_show_orphans(pid_t pid, const char *name, int real)
{
	const struct cw_orphans *orphans = cw_orphans();
	int children = is_children(name);
	char *line = NULL;
	size_t room = 0;

	if (children && (pid != orphans->root || atoi(name + strlen("task/")) != pid))
		return real;
	FILE *from = fdopen(real, "r");
	int made = memfd_create("cw-orphans", MFD_CLOEXEC), failed = !from || made < 0;
	/* criu takes a child with another parent for a reused pid (compel/src/lib/infect.c, compel_wait_task). */
	for (pid_t process = 0; !failed && getline(&line, &room, from) > 0;) {
		sscanf(line, "Tgid: %d", &process); /* it asks each thread */
		int moved = !strncmp(line, "PPid:", strlen("PPid:")) && cw_pids_has(&orphans->list, process);
		failed = (moved ? dprintf(made, "PPid:\t%d\n", orphans->root) : dprintf(made, "%s", line)) < 0;
	}
	for (size_t i = 0; children && !failed && i < orphans->list.count; i++)
		failed = dprintf(made, "%d ", orphans->list.pid[i]) < 0;
	failed = failed || ferror(from) || lseek(made, 0, SEEK_SET);
	free(line);
	from ? fclose(from) : close(real);
	if (failed && made >= 0)
		close(made);
	return failed ? -1 : made;
}
