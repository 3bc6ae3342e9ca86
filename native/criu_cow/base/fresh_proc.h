/* Mounts a /proc that belongs to the caller's pid namespace. */
#ifndef CW_FRESH_PROC_H
#define CW_FRESH_PROC_H

/* Move to a copy of our mount namespace whose /proc shows our pid namespace. It keeps the old one's options and
 * all that a runtime has mounted there to hide files or make them read-only.
 * `self` is our folder in a procfs that we trust. Returns 0, or -1 with errno. */
int cw_fresh_proc(int self, int gets_later_mounts);

#endif
