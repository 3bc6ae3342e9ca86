/* A job's log: cw-init copies it from a pipe, so that the job's writes never meet a full disk, and the disk
 * never fills with them (docs/guides/snapshots.md).
 *
 * cw-init keeps the pipe's read end as its descriptor 0 and the log as 1. A take finds them there
 * (snapshot/files/job_log/log_pipe.py).
 */
#ifndef CW_INIT_LOG_H
#define CW_INIT_LOG_H

#include "init_options.h"

/* Open the log and make the pipe. Returns its write end, for the command, or -1 with errno. */
int cw_log_open(const struct options *o);

/* Once the command runs: move both to descriptors 0 and 1. */
void cw_log_settle(void);

/* Copy what the pipe holds now, without waiting for more. Returns 0 if nobody can write to it any more. */
int cw_log_copy(const struct options *o);

#endif
