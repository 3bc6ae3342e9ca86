#ifndef CW_OTHERS_H
#define CW_OTHERS_H

/* As pid 1, with SIGCHLD blocked: kill the job's other processes except its shadows, and wait until none is
 * left. */
void cw_end_others(void);

#endif
