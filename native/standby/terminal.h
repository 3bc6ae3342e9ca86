/* Hands the terminal of a pod with `tty: true` to its job, which leads a session of its own.
 *
 * So the job has the terminal's signals and job control, as it would without us, and nobody relays its bytes. A restore
 * has criu make the new container's terminal the job's (snapshot/containers/stdio.py).
 */
#ifndef CW_TERMINAL_H
#define CW_TERMINAL_H

/* In the container's first process, before it blocks signals: give up the controlling terminal, if there is one. */
void cw_release_terminal(void);

/* In the leader of a session: make that terminal its own. */
void cw_take_terminal(void);

#endif
