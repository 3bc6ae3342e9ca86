/* libcwverbs.so: contexts for NCCL that outlive their device files. See docs/internals/verbs.md.
 *
 * What the library does with what a process keeps:
 *
 * - Device contexts are proxies. Everything made from them is real, and goes with the communicators. cw_verbs_down
 *   refuses if something is left.
 * - Threads that are blocked on devices' events wait on an eventfd too, and are blocked while down.
 * - For pointers into libmlx5, we have the soname libmlx5.so, which NCCL tries first, and unwrap proxies. Other code
 *   that opens this name gets only the functions that NCCL uses; libmlx5.so.1 is unaffected.
 * - Each port's LID is translated (ports.c), and from NCCL 2.31 on its GID is renewed (cached_gids.c).
 * - Device files are closed and unmapped in forked workers.
 */
#pragma once

#include <stdatomic.h>
#include <stdbool.h>

#include "abi.h"

#define EXPORT __attribute__((visibility("default")))

/* What NCCL remembers of a port. */
struct port {
	bool known;
	uint8_t link;
	uint16_t lid;
	uint32_t mtu;
	bool gid_read, gid_cached; /* see cached_gids.c */
	int gid_index;
	uint8_t gid[16]; /* the last that NCCL has read */
};

/* Never freed: NCCL's event threads never end. */
struct proxy {
	struct extension extension;
	struct context shown;
	struct device device;
	void *provider[8]; /* zeros where libmlx5 looks to see whether a device is its own */
	struct proxy *next;
	struct context *real; /* NULL while down */
	int wake_fd;
	int calls; /* threads that use `real` */
	atomic_int objects; /* living protection domains and completion queues */
	bool closing, closed;
	int event_threads; /* NCCL has one for each port */
	int gid_events; /* how many we have raised */
	atomic_int gid_events_open; /* threads that have yet to handle the last of them */
	uint64_t guid; /* of the device last in use */
	struct port ports[UINT8_MAX + 1];
};

/* symbols.c */
extern struct real_verbs {
	struct device **(*ibv_get_device_list)(int *);
	void (*ibv_free_device_list)(struct device **);
	struct context *(*ibv_open_device)(struct device *);
	int (*ibv_close_device)(struct context *);
	int (*ibv_get_async_event)(struct context *, void *);
	int (*ibv_query_device)(struct context *, struct device_attr *);
	int (*ibv_query_port)(struct context *, uint8_t, struct port_attr *);
	int (*ibv_query_port_speed)(struct context *, uint32_t, uint64_t *);
	int (*ibv_query_gid)(struct context *, uint8_t, int, uint8_t *);
	int (*ibv_query_pkey)(struct context *, uint8_t, int, uint16_t *);
	struct object *(*ibv_alloc_pd)(struct context *);
	int (*ibv_dealloc_pd)(struct object *);
	struct object *(*ibv_create_cq)(struct context *, int, void *, void *, int);
	int (*ibv_destroy_cq)(struct object *);
	int (*ibv_modify_qp)(struct object *, struct qp_attr *, int);
	int (*mlx5dv_query_device)(struct context *, void *);
	int (*mlx5dv_get_data_direct_sysfs_path)(struct context *, char *, size_t);
} real;
/* Loads rdma-core; false if it is not installed. */
bool load_real(void);

/* lookups.c */
/* Why this library may not serve the NCCL in the file `path`; else NULL. Valid until the next call. */
const char *unserved_lookup(const char *path);

/* contexts.c */
struct context *open_device(struct device *device);
int close_device(struct context *context);
int get_async_event(struct context *context, void *event);
/* The proxy that shows or holds a context; NULL for somebody else's. */
struct proxy *proxy_of(const struct context *context);

/* Keeps a device open until the end of the block. While down, `real` is NULL and errno is ENODEV. */
#define USING(name, context) struct use name __attribute__((cleanup(end_use))) = begin_use(context)
struct use {
	struct proxy *proxy;
	struct context *real;
};
struct use begin_use(struct context *context);
void end_use(struct use *use);

/* cached_gids.c */
/* An address in NCCL's code, if its release may cache GIDs; else NULL. */
extern const void *caching_nccl;
void note_gid(struct proxy *proxy, uint8_t number, int index, const uint8_t *gid);
bool caches_roce_gid(const struct proxy *proxy);
/* Brings NCCL's copies of GIDs up to date. Returns false with the cause in `why`. Needs open devices, and no lock. */
bool replace_cached_gids(struct proxy *proxies, char *why, size_t size);

/* ports.c */
/* As query_gid, but NCCL does not get the result. False unless the port is active. */
bool current_gid(struct proxy *proxy, uint8_t number, int index, uint8_t *gid);
int query_port_sized(struct context *context, uint8_t number, struct port_attr *attr, size_t size);
int query_gid(struct context *context, uint8_t number, int index, uint8_t *gid);
int modify_qp(struct object *qp, struct qp_attr *attr, int mask);
/* Why NCCL can't go on with this port of a newly opened device; else NULL. */
const char *port_misfit(const struct proxy *proxy, uint8_t number, bool moved);
