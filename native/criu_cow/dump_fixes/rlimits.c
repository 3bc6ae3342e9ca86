/* Preloaded into criu: it can read the resource limits of other users' processes without CAP_SYS_RESOURCE.
 *
 * criu asks by syscall(SYS_prlimit64) (criu/cr-dump.c, dump_task_rlimits), which needs that capability
 * across users, and containers often lack it. /proc/PID/limits shows the same numbers to everybody.
 */
#define _GNU_SOURCE
#include "../base/arch.h"
#include "../base/env.h"

#include <errno.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { NAME_COLUMNS = 26, ARGUMENTS = 6, LAST_ERRNO = 4095 };

static rlim64_t limit_of(const char *word)
{
	return strcmp(word, "unlimited") ? strtoull(word, NULL, 10) : RLIM64_INFINITY;
}

/* A heading, then one line per resource in the order of their numbers (fs/proc/base.c, proc_pid_limits). */
static int read_limit(int pid, int resource, struct rlimit64 *limit)
{
	char path[32], line[128] = "", soft[24], hard[24];
	int lines = 0;

	snprintf(path, sizeof(path), "/proc/%d/limits", pid);
	FILE *file = fopen(path, "re");
	if (!file)
		return -1;
	while (lines < resource + 2 && fgets(line, sizeof(line), file))
		lines++;
	fclose(file);
	if (lines != resource + 2 || strlen(line) < NAME_COLUMNS || sscanf(line + NAME_COLUMNS, "%23s %23s", soft, hard) != 2)
		return -1;
	*limit = (struct rlimit64){ limit_of(soft), limit_of(hard) };
	return 0;
}

/* Whether /proc numbers processes as we do; otherwise /proc/PID is another process. */
static int proc_is_ours(void)
{
	char self[16] = "";

	return readlink("/proc/self", self, sizeof(self) - 1) > 0 && atoi(self) == getpid();
}

/* Like the C library's, it passes on six arguments however many it was given. */
__attribute__((visibility("default"), no_sanitize("address"))) long syscall(long number, ...)
{
	long a[ARGUMENTS];
	va_list ap;

	va_start(ap, number);
	for (int i = 0; i < ARGUMENTS; i++)
		a[i] = va_arg(ap, long);
	va_end(ap);
	long result = cw_enter_kernel(number, a);
	if (result >= 0 || result < -LAST_ERRNO)
		return result;
	int only_reads = number == SYS_prlimit64 && !a[2] && a[3];
	if (result == -EPERM && only_reads && cw_active() && proc_is_ours() &&
	    !read_limit((int)a[0], (int)a[1], (struct rlimit64 *)a[3]))
		return 0;
	errno = (int)-result;
	return -1;
}
