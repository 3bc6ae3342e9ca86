/* Timer descriptors that have expired and were not read. */
#ifndef CW_TIMERS_H
#define CW_TIMERS_H

/* Called with the path, below /proc/PID, of each file that criu opens there. */
void cw_settle_timer(const char *path);

#endif
