/* Undoes what stopping a tree has done to its processes (docs/internals/resume.md).
 *
 * A take, its abort, the guard, a migration and a restore all end their pause here. Invariant: whenever the
 * caller dies, each thread is in a state from which it can go on, or the next call puts it into one.
 */
#ifndef CW_RESUME_H
#define CW_RESUME_H

#include "../base/tasks.h"

/* All of these continue the interrupted calls (calls.h), and drop the SIGCHLDs of our stop (signals.h). */
enum cw_resume_step {
	CW_RESUME_NOTE,     /* also write the notes, since criu is about to change the registers */
	CW_RESUME_REPAIR,   /* first apply the notes; the processes stay stopped */
	CW_RESUME_RESTORED, /* the same for processes that a restore has made */
	CW_RESUME_CONTINUE, /* as REPAIR, and then let the processes run */
};

struct cw_resume_order {
	enum cw_resume_step step;
	struct cw_pids processes;      /* parents first */
	struct cw_pids stopped_before; /* by somebody else: these are left as they are */
	const char *notes;             /* the file `calls.img`, which need not exist */
	const char *journals;          /* a private folder that outlasts the caller */
};

/* Returns 0, or a negative errno if it could not do all. May be repeated. It waits for each thread, which takes
 * for ever in a frozen cgroup. So the caller needs a time limit, and sends plain SIGCONTs after a failure. */
int cw_resume(const struct cw_resume_order *order);

#endif
