/* Applies the launch plan (coordinator/node/launch_plan.py) that the runner has published. No agent is asked
 * for it: ranks that differ in NCCL's variables hang, and one node's agent may be down. */
#define _GNU_SOURCE
#include "task.h"

#include "../standby/jax.h"

#include <libgen.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/utsname.h>
#include <unistd.h>

#define GAP_VARIABLE "CWSNAP_HIDE_GAP"

const char *cw_variable(const char *name)
{
	return getenv(name) ?: "";
}

/* Preload a library that lies beside this program. Returns whether the task will have it. */
static int preload(const char *name, int is_last)
{
	const char *others = cw_variable("LD_PRELOAD");
	char self[PATH_MAX] = "", *library, *list;

	if (strstr(others, name))
		return 1;
	/* ld.so(8): spaces and colons separate the entries. */
	if (readlink("/proc/self/exe", self, sizeof(self) - 1) < 0 || strpbrk(self, " :") ||
	    asprintf(&library, "%s/%s", dirname(self), name) < 0 || access(library, R_OK))
		return 0;
	return asprintf(&list, "%s%s%s", is_last ? others : library, *others ? ":" : "", is_last ? library : others) > 0 &&
	       !setenv("LD_PRELOAD", list, 1);
}

/* Before Linux 5.13, criu can't dump glibc's restartable sequences (snapshot/kernel/rseq.py). */
static void avoid_rseq(void)
{
	const char *others = cw_variable("GLIBC_TUNABLES");
	struct utsname system;
	int major, minor;
	char *list;

	if (uname(&system) || sscanf(system.release, "%d.%d", &major, &minor) != 2 || major * 1000 + minor >= 5013)
		return;
	if (!strstr(others, "glibc.pthread.rseq=") && asprintf(&list, "%s%sglibc.pthread.rseq=0", others, *others ? ":" : "") > 0)
		setenv("GLIBC_TUNABLES", list, 1);
}

int cw_set_variables(const struct task *task)
{
	char host[128];

	avoid_rseq();
	if (task->size > 1 && !getenv(GAP_VARIABLE) && cw_may_use_jax(task->command[0]))
		setenv(GAP_VARIABLE, "jaxlib", 1);
	if (*cw_variable(GAP_VARIABLE))
		preload("libcwclock.so", 1);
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
	/* Before an NCCL that the user preloads. But AddressSanitizer must be the first. */
	preload("libcwnccl.so", strstr(cw_variable("LD_PRELOAD"), "asan") != NULL);
	return 1;
}
