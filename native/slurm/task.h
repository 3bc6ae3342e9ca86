/* What the files of cw-task share (docs/internals/slurm.md). */
#ifndef CW_TASK_H
#define CW_TASK_H

#include "image_stamp.h"
#include "no_requeue.h"

#include <signal.h>

/* "JOB CHOICE SECONDS [same-step|mirror] VARIABLE...", from spank.c. */
#define STATE_VARIABLE "SLURM_CW_SNAPSHOT"
/* The numbers of the steps that may be resumed, as in ",0,3,". The batch script's cw-task sets it. */
#define STEPS_VARIABLE STATE_VARIABLE "_STEPS"
/* The value of --snapshot-from, from spank.c. Such a job fails wherever another would start from the top. */
#define REQUEST_VARIABLE STATE_VARIABLE "_FROM"
/* In such a job, the number that its commands see in SLURM_JOB_ID, and the one that Slurm has given it (first_job.h). */
#define FIRST_JOB_VARIABLE STATE_VARIABLE "_FIRST_JOB_ID"
#define REAL_JOB_VARIABLE  STATE_VARIABLE "_JOB_ID"
/* sbatch's command line (sbatch_line.h), for the agent. Only the batch script's wrapper is started with it. */
#define LINE_VARIABLE STATE_VARIABLE "_LINE"
/* The policy's keys for NCCL's plugins, between commas. spank.c sets it for each task, also for one without a wrapper. */
#define PLUGINS_VARIABLE STATE_VARIABLE "_PLUGINS"
/* For printf, with the request and the reason. As coordinator/protocol/lifecycle/way_back.py words it. */
#define REFUSAL "cw-snapshot: can't resume %s, because %s. The job does not start from the top; snapshots are kept\n"

/* Where the agent's socket is. In Apptainer, that folder is mounted over one that lies beside cw-task. */
#define AGENT_FOLDER	   "/run/cw-snapshot"
#define INNER_AGENT_FOLDER "/.singularity.d/actions/slurm-plugin"
/* Every image that Apptainer has built has these mount points, and Apptainer uses neither. */
#define INNER_FOLDER	   "/.singularity.d/actions"
#define INNER_SCRIPT	   "/.singularity.d/env/01-base.sh"

enum hook { NO_HOOK, HOOK, HOOK_WITH_MIRROR };

struct task {
	char **command;
	int is_batch;
	unsigned restarts, rank, size;
	char choice[16]; /* of --snapshot */
	double wait; /* seconds, for the decision after a requeue */
	char *gpu_variables; /* NAME=VALUE, separated by spaces; empty unless the policy has `gpu: true` */
	enum hook hook; /* what the policy's `same_step` and `mirror` ask for */
	pid_t step_daemon; /* our parent; for an inner cw-task, that is Apptainer */
	unsigned container; /* for an inner cw-task, which of the outer one's containers it is in, from 1; else 0 */
	int inner_waits; /* that container may resume */
	const char *image; /* the stamp of the container's image, or empty */
	sigset_t mask; /* as Slurm has left it */
};

/* Execute the task's command, or fail as Slurm would. */
_Noreturn void cw_execute(const struct task *task);

/* Return what a task is to resume if it must fail in place of a start from the top; else NULL. */
const char *cw_must_resume(const struct task *task);

/* Exit or die, with this status of wait(2). */
_Noreturn void cw_end_with(int status);

/* Start the task or wait for its restore, and end as it does. `front` delivers a signalfd_siginfo for each
 * signal that Slurm's child gets, and `signals` is a signalfd. */
_Noreturn void cw_supervise(const struct task *task, int front, int signals);

/* Set the variables without which the task could not be taken. Returns whether those for GPUs are among them. */
int cw_set_variables(const struct task *task);

/* Give a task that gets no variables for GPUs the plugins for NCCL that its policy asks for. */
void cw_add_only_plugins(void);

/* Return what the first of the state's options asks for, and skip it if that is the same-step hook. */
enum hook cw_take_hook(char **options);

/* Set the variables of that hook, if this task is to have it. Call this after cw_set_variables(). */
void cw_add_hook(const struct task *task);

/* Set the variables that make Apptainer start an inner cw-task, and return a listener for those; or -1. */
int cw_await_containers(const struct task *task);

/* Return whether a command may start Apptainer with --writable on a folder that lacks our mount points. */
int cw_may_lack_mount_points(char *const *command);

/* Accept an inner cw-task and tell it its settings. That of container number `waiting` is to wait for a restore. */
void cw_answer_container(const struct task *task, int listener, unsigned waiting);

/* Return whether Apptainer has started this process, through apptainer.sh. */
int cw_is_inner(void);

/* In an inner cw-task, get the settings. Returns 0 if the command is to run without us. */
int cw_ask_outer(struct task *task);

/* Return a variable of the environment, or an empty string. An inner cw-task has Slurm's from the outer one. */
const char *cw_variable(const char *name);

#endif
