/* Kills what remains of a job after its root has exited. */
#ifndef CW_KILL_ALL_H
#define CW_KILL_ALL_H

/* As pid 1, with SIGCHLD blocked: kill the job's other processes except its shadows, and wait until none is
 * left. */
void cw_kill_all(void);

#endif
