/* Sets a job's user, keyring and other process attributes, so that it does not inherit those of whoever started
 * cw-init (snapshot/process/attributes/inherited.py). */
#ifndef CW_INIT_IDENTITY_H
#define CW_INIT_IDENTITY_H

#include "init_options.h"

/* Both set what --inherit names, as far as we have the right. Only a gain can be refused, so the job never has
 * more than it was asked to have.
 *
 * The first is for cw-init too: a take compares the job with it to tell what the job has set itself. The second
 * is for the command alone. */
void cw_inherit_shared(const struct options *o);
void cw_inherit_command(const struct options *o);

/* Join a new session keyring, and give it to the job's user. criu passes it on to the tasks that it restores.
 * Returns -1 if we would keep one that the job could use. */
int cw_own_keyring(const struct options *o);

/* Take the user's ids, and keep no capability. Returns -1 on failure. */
int cw_become_user(const struct options *o);

#endif
