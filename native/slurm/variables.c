/* The variables that a task needs so that it can be taken. No agent is asked for them: ranks that differ in
 * NCCL's variables hang, and one node's agent may be down. */
#define _GNU_SOURCE
#include "task.h"

#include "../standby/jax.h"

#include <libgen.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define GAP_VARIABLE "CWSNAP_HIDE_GAP"

const char *cw_variable(const char *name)
{
	return getenv(name) ?: "";
}

/* Preload a library that lies beside this program. Returns whether the task will have it. */
static int preload(const char *name)
{
	const char *others = cw_variable("LD_PRELOAD");
	char self[PATH_MAX] = "", *library, *list;

	if (strstr(others, name))
		return 1;
	/* ld.so(8): spaces and colons separate the entries. */
	if (readlink("/proc/self/exe", self, sizeof(self) - 1) < 0 || strpbrk(self, " :") ||
	    asprintf(&library, "%s/%s", dirname(self), name) < 0 || access(library, R_OK))
		return 0;
	/* Before an NCCL that the user preloads. But AddressSanitizer must be the first. */
	int is_last = strstr(others, "asan") != NULL;
	return asprintf(&list, "%s%s%s", is_last ? others : library, *others ? ":" : "", is_last ? library : others) > 0 &&
	       !setenv("LD_PRELOAD", list, 1);
}

int cw_set_variables(const struct task *task)
{
	char host[128];

	if (task->size > 1 && !getenv(GAP_VARIABLE) && cw_may_use_jax(task->command[0]))
		setenv(GAP_VARIABLE, "jaxlib", 1);
	if (*cw_variable(GAP_VARIABLE))
		preload("libcwclock.so");
	/* Such a script is never taken itself, and would pass one node's NCCL_HOSTID on to all. */
	int spans_nodes = task->is_batch && atoi(cw_variable("SLURM_JOB_NUM_NODES")) > 1;
	if (!*task->gpu_variables || spans_nodes)
		return 0;
	char *rest = strdupa(task->gpu_variables);
	for (char *value; (value = strsep(&rest, " "));) {
		char *name = strsep(&value, "=");
		if (value)
			setenv(name, value, 0);
	}
	/* One for each node, so that its tasks still use NVLink. A job that submits another passes its own on. */
	snprintf(host, sizeof(host), "cw-slurm-%s-%s", cw_variable("SLURM_JOB_ID"), cw_variable("SLURM_NODEID"));
	setenv("NCCL_HOSTID", host, !strncmp(cw_variable("NCCL_HOSTID"), host, strlen("cw-slurm-")));
	preload("libcwnccl.so");
	return 1;
}
