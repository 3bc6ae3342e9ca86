/* The orphans of a job: children of the init above its root.
 *
 * criu knows one root, so in its images they are children of the root. The image `orphans.img` says which:
 * the root's pid, then theirs, as text (snapshot/criu/orphans.py). CW_IMAGES is the folder's descriptor.
 */
#ifndef CW_ORPHANS_H
#define CW_ORPHANS_H

#include "tasks.h"

struct cw_orphans {
	pid_t root; /* 0 if there are none */
	struct cw_pids list;
};

/* Reads the image at the first call. Exits if it can't: the job would lose processes. */
const struct cw_orphans *cw_orphans(void);

/* In a dump: a descriptor of what criu should read instead of /proc/PID/NAME, which is open as `real`.
 * Closes `real` unless it returns that. */
int cw_show_orphans(pid_t pid, const char *name, int real);

/* Whether cw_show_orphans() may change a file of this name. */
int cw_may_show_orphans(const char *name);

#endif
