/* The criu plugin's state, for the rest of cw_cow.so, and criu's plugin interface. */
#ifndef CW_PLUGIN_H
#define CW_PLUGIN_H

/* Whether the owner process has accepted the dump, so that criu only has to release the job. */
int cw_dump_accepted(void);

/* criu/include/criu-plugin.h, plugin interface 0.2.0. hooks[] is left empty and
 * max_hooks 0, which every criu since 4.0 accepts. */
enum { CW_PLUGIN_VERSION = 2 << 8 };
struct cw_plugin {
	const char *name;
	int (*init)(int stage);
	void (*exit)(int stage, int ret);
	unsigned int version, max_hooks;
	void *hooks[16];
};

#endif
