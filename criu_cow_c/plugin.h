/* What the rest of the library asks the plugin. */
#ifndef CW_PLUGIN_H
#define CW_PLUGIN_H

/* Whether the controller has accepted the dump, so that criu only has to release the job. */
int cw_dump_accepted(void);

#endif
