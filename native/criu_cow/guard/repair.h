/* Repairs a stopped tree after criu, or the process that stopped the tree, has died.
 *
 * Every function returns the number of things it found to repair, or a negative errno. Each repair logs one
 * line to stdout. */
#ifndef CW_REPAIR_H
#define CW_REPAIR_H

#include "../base/journal.h"
#include "../base/tasks.h"

/* Restore the registers, signal mask and text of every dirty task in the journal, and kill the shadows and
 * middles that are left in the pid namespace `space` (an inode). `since` is the start time of criu.
 * `tree` is empty when the job has ended. */
int cw_repair_tasks(struct cw_journal *journal, uint64_t space, uint64_t since, const struct cw_pids *tree);

/* Then give every thread the SVE registers that were saved in the work folder (base/sve.h); counts nothing. */
int cw_repair_sve(const char *folder, const struct cw_pids *tree);

/* Take the tree's TCP sockets out of repair mode, in which they give the job EPERM. */
int cw_clear_tcp_repair(const struct cw_pids *tree);

/* Put them into repair mode, in which closing sends nothing and leaves no orphan (net/ipv4/tcp.c,
 * __tcp_close). For a tree that is about to be killed; logs nothing. */
int cw_set_tcp_repair(const struct cw_pids *tree);

/* Remove the links that criu gives to deleted files during a dump (link_remap.N). */
int cw_remove_link_remaps(const struct cw_pids *tree);

#endif
