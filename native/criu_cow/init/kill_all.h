/* Kills what remains of a job after its root has exited. */
#ifndef CW_KILL_ALL_H
#define CW_KILL_ALL_H

/* As pid 1, with SIGCHLD blocked: kill the job's other processes except its shadows, and wait until none is
 * left.
 *
 * A guest is a process of our pid namespace that does not descend from us, such as a task of a resumed Slurm
 * script. With `has_guests`, we wait for those too, since our exit would kill them. Slurm ends them. */
void cw_kill_all(int has_guests);

#endif
