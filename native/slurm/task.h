/* What the files of cw-task share (docs/internals/slurm.md). */
#ifndef CW_TASK_H
#define CW_TASK_H

#include <signal.h>

/* "JOB CHOICE SECONDS VARIABLE...", from spank.c. */
#define STATE_VARIABLE "SLURM_CW_SNAPSHOT"
/* The numbers of the steps that may be resumed, as in ",0,3,". The batch script's cw-task sets it. */
#define STEPS_VARIABLE STATE_VARIABLE "_STEPS"

struct task {
	char **command;
	int is_batch;
	unsigned restarts, rank, size;
	char choice[16]; /* of --snapshot */
	double wait; /* seconds, for the decision after a requeue */
	char *gpu_variables; /* NAME=VALUE, separated by spaces; empty unless the policy has `gpu: true` */
	pid_t step_daemon;
	sigset_t mask; /* as Slurm has left it */
};

/* Execute the task's command, or fail as Slurm would. */
_Noreturn void cw_execute(const struct task *task);

/* Exit or die, with this status of wait(2). */
_Noreturn void cw_end_with(int status);

/* Start the task or wait for its restore, and end as it does. `front` delivers a signalfd_siginfo for each
 * signal that Slurm's child gets, and `signals` is a signalfd. */
_Noreturn void cw_supervise(const struct task *task, int front, int signals);

/* Set the variables without which the task could not be taken. Returns whether those for GPUs are among them. */
int cw_set_variables(const struct task *task);

const char *cw_variable(const char *name);

#endif
