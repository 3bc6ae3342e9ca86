/* cw-standby --pod: the part that asks the node's driver (docs/internals/unchanged-pods.md). */
#ifndef CW_POD_H
#define CW_POD_H

#include "standby.h"

enum pod_start {
	POD_UNDECIDED, /* ask again */
	POD_RUN, /* start the command, and offer it to the agent */
	POD_PLAIN, /* start it, and leave the agent alone */
	POD_EXEC, /* become it, because it must be pid 1 */
	POD_RESUME, /* wait for the agent's restore */
	POD_OVER, /* the owner has ended the run, or allows no second start */
};

/* Complete the command from the image, if the pod has none. Returns 0 if that is to be tried again. */
int cw_pod_find_command(struct options *o);

/* Begin to wait for a job, at the container's start or after a tree's end. */
void cw_pod_begin_wait(void);

/* Return how the job starts, and give `o` the driver's options. Cheap to repeat: the driver sets the pace. */
enum pod_start cw_pod_start(struct options *o);

/* Return after how many milliseconds the driver wants that repeated, or else `longest`. */
int cw_pod_start_rest_ms(int longest);

/* Note that a job has run in this container. The driver allows some jobs no second start. */
void cw_pod_note_run(struct options *o);

/* In the command's process: set the driver's variables. */
void cw_pod_set_variables(void);

/* Preload our library if admission or the driver has asked for NCCL's plugins, and the launch plan has not done so. */
void cw_pod_add_nccl_plugins(const struct options *o);

/* Go on offering a command that was started with POD_RUN to the agent. Never waits for the agent. */
void cw_pod_offer(struct options *o, pid_t child);

/* Stop offering. Returns whether the agent has recorded the command. */
int cw_pod_end_offer(void);

/* Return whether the runtime's stop signal, which has this number, is still to be held back for a save. */
int cw_pod_holds_signal(struct options *o, int number, int has_agent);

/* Note for how many more seconds the agent allows that. */
void cw_pod_note_agents_limit(double seconds);

/* Return after how many milliseconds `cw_pod_holds_signal` is due again, or else `longest`. */
int cw_pod_rest_ms(int longest);

/* Return whether the run is to be resumed, so that the exit of its job must not end it. */
int cw_pod_returns(struct options *o);

/* Note that the job is about to get that signal. From now on it is not taken. */
void cw_pod_note_delivery(void);

/* Return whether the job has outlived that signal by the grace period that its owner has given it. */
int cw_pod_is_overdue(const struct options *o);

/* Tell the driver that the job has ended by itself, so that its next start is from the beginning. */
void cw_pod_note_end(struct options *o);

#endif
