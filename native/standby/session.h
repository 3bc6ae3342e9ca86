/* The variables that a pod's ranks must get although sshd gives them a new environment.
 * coordinator/kubernetes/driver/sessions.py chooses them, and libcwsession.so (session.c) adds them. */
#ifndef CW_SESSION_H
#define CW_SESSION_H

/* It has them all, as NAME=VALUE between semicolons. None has a space or a quote. */
#define CW_SESSION_VARIABLE "CWSNAP_SESSION"

/* In cw-standby (sshd.c): return the command, changed if it has an sshd that would ignore that library. */
char **cw_with_session_option(char **command);

#endif
