#ifndef CW_AS_USER_H
#define CW_AS_USER_H

/* From now on, criu makes and removes files as this user: "UID GID GROUP...". Returns 0 or -1. */
int cw_as_user(const char *ids);

#endif
