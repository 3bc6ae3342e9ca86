#define _GNU_SOURCE
#include "orphans.h"

#include "env.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <unistd.h>

const struct cw_orphans *cw_orphans(void)
{
	static struct cw_orphans orphans;
	static int tried;
	int folder = tried++ ? -1 : cw_env_fd("CW_IMAGES");

	if (folder < 0)
		return &orphans;
	int fd = openat(folder, "orphans.img", O_RDONLY | O_CLOEXEC);
	if (fd < 0 && errno == ENOENT)
		return &orphans;
	FILE *file = fd < 0 ? NULL : fdopen(fd, "r");
	if (!file || fscanf(file, "%d", &orphans.root) != 1)
		_exit(1);
	for (pid_t pid; fscanf(file, "%d", &pid) == 1;)
		if (cw_pids_add(&orphans.list, pid))
			_exit(1);
	fclose(file);
	return &orphans;
}
