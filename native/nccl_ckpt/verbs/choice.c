/* Turns InfiniBand on, if this process's NCCL is certain to reach it through us alone. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <glob.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "verbs.h"

/* Values of NCCL_IB_DISABLE. NCCL reads 1 and 0; the zero tells them from a user's (snapshot/gpu/environment.py). */
#define OUR_OFF "01"
#define OUR_ON "00"
/* GIN's other backends hand NCCL's contexts straight to rdma-core. */
#define GIN_BY_PROXY "2"
/* 2.30.3 has NCCL_IBVERBS_LIB, but ignores the flag that ports.c relies on. */
enum { OLDEST_NCCL = 23007, NEXT_MAJOR = 30000 };

static char *from_file(const char *path, const char *name)
{
	static char line[PATH_MAX];
	char *value = NULL;
	size_t length = strlen(name);
	FILE *file = fopen(path, "re");
	while (file && !value && fgets(line, sizeof line, file)) {
		line[strcspn(line, "\r\n")] = 0;
		if (!strncmp(line, name, length) && line[length] == '=')
			value = line + length + 1;
	}
	if (file)
		fclose(file);
	return value;
}

/* From NCCL's configuration files (its misc/param.cc). Valid until the next call. */
static const char *configured(const char *name)
{
	char home[PATH_MAX];
	const char *named = getenv("NCCL_CONF_FILE");
	snprintf(home, sizeof home, "%s/.nccl.conf", getenv("HOME") ?: "");
	return from_file(named && *named ? named : home, name) ?: from_file("/etc/nccl.conf", name);
}

static const char *setting(const char *name, const char *otherwise)
{
	return getenv(name) ?: configured(name) ?: otherwise;
}

static bool has_devices(void)
{
	char pattern[PATH_MAX];
	glob_t found = {0};
	/* libibverbs honours that variable too. */
	snprintf(pattern, sizeof pattern, "%s/class/infiniband_verbs/uverbs*", getenv("SYSFS_PATH") ?: "/sys");
	bool any = glob(pattern, 0, NULL, &found) == 0;
	globfree(&found);
	return any;
}

/* The handle is good only for comparing. */
static void *probe(const char *name, int flags)
{
	void *library = dlopen(name, RTLD_LAZY | flags);
	if (library)
		dlclose(library);
	return library;
}

static bool has_plugin(const char *variable, const char *usual)
{
	const char *named = setting(variable, NULL);
	return named ? *named && strcasecmp(named, "none") : probe(usual, 0) != NULL;
}

static int release_of(void *nccl)
{
	int release = 0, (*get_version)(int *) = dlsym(nccl, "ncclGetVersion");
	return get_version && !get_version(&release) ? release : 0;
}

static const char *obstacle(void *nccl, const char *self, bool net_plugin_counts)
{
	Dl_info of_nccl;
	int version = release_of(nccl);
	if (version < OLDEST_NCCL || version >= NEXT_MAJOR)
		return "it needs NCCL 2.30.7 or a newer 2.x";
	if (dlsym(nccl, "ibv_open_device"))
		return "this NCCL is linked against rdma-core";
	/* symbol_list.h was written from the oldest release. What a newer one looks up must be checked. */
	const char *unserved = NULL;
	if (version > OLDEST_NCCL)
		unserved = unserved_lookup(dladdr(dlsym(nccl, "ncclGetVersion"), &of_nccl) ? of_nccl.dli_fname : "");
	if (unserved)
		return unserved;
	if (strcmp(basename(setting("NCCL_IBVERBS_LIB", self)), basename(self)))
		return "NCCL_IBVERBS_LIB names another library";
	if (net_plugin_counts && has_plugin("NCCL_NET_PLUGIN", "libnccl-net.so"))
		return "NCCL has a net plugin (NCCL_NET_PLUGIN=none turns it off)";
	if (has_plugin("NCCL_GIN_PLUGIN", "libnccl-gin.so") || has_plugin("NCCL_RMA_PLUGIN", "libnccl-rma.so"))
		return "NCCL has a GIN or RMA plugin";
	if (strcmp(setting("NCCL_GIN_TYPE", GIN_BY_PROXY), GIN_BY_PROXY))
		return "NCCL_GIN_TYPE is set";
	if (probe("libmlx5.so", RTLD_NOLOAD) != probe(self, RTLD_NOLOAD))
		return "another library has loaded libmlx5.so";
	return load_real() ? NULL : "libibverbs.so.1 is not installed";
}

/* Whether the user wants NCCL's sockets or our net plugin, or has been given no RDMA device to use. A container's
 * /sys shows the node's. */
static bool expects_tcp(void)
{
	const char *net = setting("NCCL_NET", "");
	if (!getenv("SYSFS_PATH") && access("/dev/infiniband", F_OK))
		return true;
	if (*net)
		return !strcasecmp(net, "Socket") || !strcasecmp(net, "cwsnap");
	return strstr(basename(setting("NCCL_NET_PLUGIN", "")), "cwsnap");
}

/* One write, so that ranks don't mix their lines. snapshot/preflight/start/devices.py has the same advice. */
static void warn(bool off, const char *why)
{
	const char *result = "no snapshot is possible over InfiniBand";
	if (off && strcasecmp(setting("NCCL_NET", ""), "IB"))
		result = "NCCL RUNS ON TCP (or on its plugin), many times slower between nodes. InfiniBand stays off";
	else if (off)
		result = "NCCL WILL FAIL, as NCCL_NET=IB asks. InfiniBand stays off";
	fprintf(stderr,
		"cw-snapshot: WARNING: %s: %s.\n"
		"cw-snapshot: Fix: leave NCCL_NET, NCCL_NET_PLUGIN, NCCL_IB_DISABLE and CWSNAP_NET_TRANSPORT unset, also in "
		"nccl.conf: --gpu then keeps RDMA by itself.\n"
		"cw-snapshot: To accept TCP: export NCCL_NET=Socket. See docs/guides/rdma.md.\n",
		result, why);
}

/* Why NCCL can't use this library; else NULL. It changes and prints nothing.
 * `net_plugin_counts` is false for a caller that would turn NCCL's net plugin off. */
EXPORT const char *cw_verbs_obstacle(void *nccl, bool net_plugin_counts)
{
	Dl_info self;
	if (!dladdr((void *)obstacle, &self))
		return "libcwverbs.so can't find its own path";
	return obstacle(nccl, self.dli_fname, net_plugin_counts);
}

/* Call once, before NCCL's first communicator, with dlopen's handle of it. Returns 1 if NCCL will use this
 * library. Otherwise unload it: it hides libmlx5.so. */
EXPORT int cw_verbs_choose(void *nccl)
{
	const char *off = setting("NCCL_IB_DISABLE", "0");
	bool ours = !strcmp(off, OUR_OFF) || !strcmp(off, OUR_ON);
	if (ours) {
		setenv("NCCL_IB_DISABLE", OUR_OFF, 1); /* a parent may have had another NCCL */
		off = configured("NCCL_IB_DISABLE") ?: "0";
	}
	Dl_info self;
	if (strtol(off, NULL, 0) || !has_devices() || !dladdr((void *)obstacle, &self))
		return 0;
	const char *why = obstacle(nccl, self.dli_fname, true);
	if (why) {
		if (!ours || !expects_tcp())
			warn(ours, why);
		return 0;
	}
	if (setenv("NCCL_GIN_TYPE", GIN_BY_PROXY, 1) || setenv("NCCL_IBVERBS_LIB", self.dli_fname, 1))
		return 0;
	if (ours)
		setenv("NCCL_IB_DISABLE", OUR_ON, 1);
	if (release_of(nccl) > OLDEST_NCCL)
		caching_nccl = dlsym(nccl, "ncclGetVersion");
	return 1;
}
