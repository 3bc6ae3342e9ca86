/* Reads the environment variables that the owner process (the one that runs the take) sets for cw_cow.so. */
#ifndef CW_ENV_H
#define CW_ENV_H

/* Returns the descriptor whose number is in an environment variable, or -1. */
int cw_env_fd(const char *name);

/* Whether we started this criu. Without a journal nothing saves the pages, so the library must not change
 * criu's behaviour. */
int cw_active(void);

#endif
