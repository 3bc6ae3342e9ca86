/* Applies the launch plan (coordinator/node/launch_plan.py) that the runner has published. No agent is asked
 * for it: ranks that differ in NCCL's variables hang, and one node's agent may be down. */
#define _GNU_SOURCE
#include "task.h"

#include "../nccl_ckpt/wanted_plugins.h"
#include "../standby/jax.h"
#include "../standby/preload.h"
#include "added_variables.h"

#include <libgen.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/utsname.h>
#include <unistd.h>

#define GAP_VARIABLE   "CWSNAP_HIDE_GAP"
#define OFFER_VARIABLE "CWSNAP_NCCL_OFFER"
#define HOST_PREFIX    "cw-slurm-"

/* Return the folder of this program, which has our libraries too; empty if it is unknown. */
static const char *own_folder(void)
{
	static char self[PATH_MAX];

	memset(self, 0, sizeof(self));
	return readlink("/proc/self/exe", self, sizeof(self) - 1) < 0 ? "" : dirname(self);
}

/* Before Linux 5.13, criu can't dump glibc's restartable sequences (snapshot/kernel/rseq.py). */
static void avoid_rseq(void)
{
	struct utsname system;
	int major, minor;
	char *list;

	if (uname(&system) || sscanf(system.release, "%d.%d", &major, &minor) != 2 || major * 1000 + minor >= 5013)
		return;
	cw_add_variable("GLIBC_TUNABLES", "glibc.pthread.rseq=0");
	const char *others = cw_variable("GLIBC_TUNABLES");
	if (!strstr(others, "glibc.pthread.rseq=") && asprintf(&list, "%s%sglibc.pthread.rseq=0", others, *others ? ":" : "") > 0)
		setenv("GLIBC_TUNABLES", list, 1);
}

/* Add to the offer what only this task knows (docs/internals/nccl-offer.md). */
static void complete_offer(const struct task *task, const char *offer, const char *host)
{
	const char *step_nodes = cw_variable("SLURM_STEP_NUM_NODES");
	char *whole_offer;

	if (asprintf(&whole_offer, "%s,NCCL_HOSTID=%s", offer, host) < 0)
		return;
	cw_add_variable(OFFER_VARIABLE, whole_offer);
	cw_add_variable("CWSNAP_NCCL_JOB", cw_variable("SLURM_JOB_ID"));
	if (!task->is_batch && strcmp(step_nodes, cw_variable("SLURM_JOB_NUM_NODES")))
		cw_add_variable("CWSNAP_NCCL_PARTIAL", "1");
	/* The plugin wraps no heterogeneous job, in which this would count only one component's nodes. */
	if (!strcmp(cw_variable("SLURM_JOB_NUM_NODES"), "1"))
		cw_add_variable("CWSNAP_NCCL_ONE_NODE", "1");
}

void cw_add_only_plugins(void)
{
	const char *plugins = cw_variable(PLUGINS_VARIABLE);

	if (!*plugins || cw_has_only_amd_gpus() || !cw_preload_nccl_library(own_folder()))
		return;
	cw_add_variable(CW_PLUGINS_VARIABLE, plugins);
	cw_add_variable(CW_NO_TAKES_VARIABLE, "1");
}

int cw_set_variables(const struct task *task)
{
	char host[128];

	/* A step inherits what its batch script was given, and a script that c2abaf65 has started passes its host on. */
	cw_remove_added("");
	if (!strncmp(cw_variable("NCCL_HOSTID"), HOST_PREFIX, strlen(HOST_PREFIX)))
		unsetenv("NCCL_HOSTID");
	avoid_rseq();
	if (task->size > 1 && !getenv(GAP_VARIABLE) && cw_may_use_jax(task->command[0]))
		cw_add_variable(GAP_VARIABLE, "jaxlib");
	if (*cw_variable(GAP_VARIABLE))
		cw_preload(own_folder(), "libcwclock.so", 1);
	/* Such a script is never taken itself. */
	int spans_nodes = task->is_batch && atoi(cw_variable("SLURM_JOB_NUM_NODES")) > 1;
	if (!*task->gpu_variables || spans_nodes || cw_has_only_amd_gpus()) {
		cw_add_only_plugins();
		return 0;
	}
	/* Tasks that share a node share memory, and each is a tree. Kept communicators can't span that. */
	int shares_nodes = !task->is_batch && task->size > (unsigned)atoi(cw_variable("SLURM_STEP_NUM_NODES"));
	/* One for each node, so that the tasks of all its steps still use NVLink. A resumed task keeps its own, and a
	 * new task on its former node must not have the same. */
	snprintf(host, sizeof(host), HOST_PREFIX "%s-%d-%s", cw_variable("SLURM_JOB_ID"), atoi(cw_variable("SLURM_RESTART_COUNT")),
		 cw_variable("SLURMD_NODENAME"));
	char *rest = strdupa(task->gpu_variables);
	for (char *value; (value = strsep(&rest, " "));) {
		char *name = strsep(&value, "=");
		if (value && !strcmp(name, OFFER_VARIABLE))
			complete_offer(task, value, host);
		else if (value && !(shares_nodes && !strcmp(name, "CWSNAP_NCCL_KEEP")))
			cw_add_variable(name, value);
	}
	if (*cw_variable(PLUGINS_VARIABLE))
		cw_add_variable(CW_PLUGINS_VARIABLE, cw_variable(PLUGINS_VARIABLE));
	cw_preload_nccl_library(own_folder());
	return 1;
}
