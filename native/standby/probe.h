/* The probes of a wrapped pod, which succeed while its job can't answer them (docs/reference/unchanged-pods.md). */
#ifndef CW_PROBE_H
#define CW_PROBE_H

#include <sys/signalfd.h>

/* In the wrapper: no job runs from now on, so the probes succeed. */
void cw_excuse_probes(void);

/* In the wrapper: the job runs. */
void cw_end_excuse(void);

/* In the wrapper: return whether a signal is a probe's report, and count it if so. */
int cw_note_probe(const struct signalfd_siginfo *info);

/* Return whether the kubelet ends this container for its probes. Such a job has failed, and is not to be saved. */
int cw_has_failed_probes(void);

/* `cw-standby --probe WORDS`, as admission writes it. Returns the probe's exit status. WORDS are
 *
 *   TIMEOUT STARTUP FAILURES exec COMMAND...
 *   TIMEOUT STARTUP FAILURES tcp PORT
 *   TIMEOUT STARTUP FAILURES http PORT PATH [HEADER...]
 *
 * STARTUP is for how many seconds the kubelet would spare a new container this probe. After FAILURES in a row it ends
 * the container; that is 0 for a readiness probe. */
int cw_probe(int count, char **words);

#endif
