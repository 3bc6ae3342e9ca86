/* Rearms periodic timerfds that have expired and were not read. timers.c says why. */
#ifndef CW_TIMERS_H
#define CW_TIMERS_H

/* Called with the path, below /proc/PID, of each file that criu opens there. */
void cw_rearm_timer(const char *path);

#endif
