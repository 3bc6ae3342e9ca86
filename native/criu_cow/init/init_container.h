/* What cw-init does to restore into a container (docs/internals/containers.md).
 *
 * The tether is a SOCK_SEQPACKET socket to the container's placeholder:
 *   we send   begin              first
 *             exit CODE SIGNAL   when the job has ended, as in the status file; not if criu has killed it
 *   we read   signal N           for the job's root
 *             group N            for its process group; anything else is ignored
 *             end of file        kills the job
 */
#ifndef CW_INIT_CONTAINER_H
#define CW_INIT_CONTAINER_H

#include "init_options.h"

/* Join all of the container's namespaces but its mounts. Returns 0 in a child, or -1 with errno. */
int cw_container_join(const struct options *o);

/* Once criu runs: move to a copy of the container's mounts, for criu to join (restore/container_restore.c), and
 * keep only the rights of an init. Returns 0, or -1 with errno. */
int cw_container_settle(const struct options *o);

/* Our child that is pid 1 of a namespace below ours, or 0. */
pid_t cw_inner_init(void);

/* Send a message over the tether. Never blocks. */
void cw_tether_send(const struct options *o, const char *text);

/* The signal that the next message asks for, 0 for none, or -1 at the end of file. */
int cw_tether_read(const struct options *o, int hung_up, int *to_group);

#endif
