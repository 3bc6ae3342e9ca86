/* The few fields of libibverbs.so.1's structures that we touch, on 64-bit machines. Declared here so that a build
 * needs no rdma-core; the tests' programs use its real headers. */
#pragma once

#include <stddef.h>
#include <stdint.h>

enum { EVENT_GID_CHANGE = 18 };
enum { PORT_ACTIVE = 4, LINK_INFINIBAND = 1, PORT_NEEDS_GRH = 1, QP_SETS_ADDRESS = 1 << 7 };
#define EXTENDED UINTPTR_MAX

struct device { /* ibv_device */
	char before[24], name[64], after[576];
};

struct context { /* ibv_context */
	struct device *device;
	void *operations[32];
	int command_fd, event_fd;
#ifdef __aarch64__
	char between[56]; /* holds a pthread_mutex_t */
#else
	char between[48];
#endif
	uintptr_t kind;
};

struct port_attr { /* ibv_port_attr */
	uint32_t state, max_mtu, mtu;
	char before[22];
	uint16_t lid;
	char between[10];
	uint8_t link, flags;
};

struct extension { /* the part of verbs_context that precedes an EXTENDED context */
	int (*query_port)(struct context *, uint8_t, struct port_attr *, size_t);
	void *others[38];
	size_t size; /* including the context */
};

struct device_attr { /* ibv_device_attr */
	char before[64];
	uint64_t guid;
	char after[160];
};

struct address { /* ibv_ah_attr */
	uint8_t gid[16];
	uint32_t flow;
	uint8_t own_gid_index, route[3];
	uint16_t lid;
	uint8_t between[3], global, port;
};

struct qp_attr { /* ibv_qp_attr */
	char before[56];
	struct address peer;
};

struct object { /* ibv_pd, ibv_cq, ibv_qp */
	struct context *context;
};

struct port_event { /* ibv_async_event */
	int port, between, type;
};
