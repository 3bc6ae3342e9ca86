/* The fabric's shared state, and calls that inject faults from C or C++. There is nothing to link.
 * $RDMA_FABRIC names the folder that Python's Fabric made; it reads the lists and sizes below from this file. */
#pragma once
#include <dirent.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

/* tx_: packets that leave the port; rx_: those that enter it. Losses and duplicates are percentages.
 * fail_: so many of the next calls fail, or all with -1. From `fatal` on, a device's first port counts. */
#define FABRIC_FAULTS(X) \
	X(tx_loss) X(tx_data_loss) X(tx_ack_loss) X(tx_large_loss) X(tx_delay_ms) X(tx_duplicates) \
	X(rx_loss) X(rx_data_loss) X(rx_ack_loss) X(rx_large_loss) X(rx_delay_ms) X(rx_duplicates) \
	X(down)        /* the cable is pulled */ \
	X(spine)       /* the queue pairs that exist lose all they send; newer ones take another route */ \
	X(reorder)     /* plain writes into this port are placed last packet first */ \
	X(fail_sends)  /* an error completion, and nothing is sent */ \
	X(fail_acked)  /* an error completion, though all has arrived */ \
	X(fail_recvs)  /* an error completion at the receiver, after the data was placed */ \
	X(fatal)       /* open contexts fail for ever, and opening fails while it is set */ \
	X(late_events) /* the event of `fatal` is held back while this is set */ \
	X(unlisted)    /* the device is missing from the list */ \
	X(reg_limit)   /* registering more bytes than this at once fails */ \
	X(fatal_flushes) X(fail_destroy) X(slow_destroy_ms) X(slow_connect_ms) X(fail_open) X(fail_reg) X(fail_dmabuf) \
	X(fail_create_cq) X(fail_create_qp) X(fail_modify_qp)
#define FABRIC_PROPERTIES(X) \
	X(rail) X(routed) X(roce) X(port_number) X(first_port) X(mtu) X(speed) X(width) X(lid) \
	X(pkey0) X(pkey1) X(pkey2) X(pkey3) X(no_dmabuf) X(max_qp) X(gid_changes) X(grh_required) \
	X(port_speed)  /* in 100 Mbit/s, for ibv_query_port_speed; 0: the driver lacks that call */ \
	X(purge_cq)    /* destroying a queue pair removes its completions, as mlx5 does and soft-RoCE does not */
#define FABRIC_COUNTERS(X) \
	X(tx_packets) X(tx_bytes) X(rx_bytes) X(dropped) X(retransmits) X(posted_sends) X(posted_recvs) \
	X(writes) X(writes_imm) X(reads) X(missing_receives) X(violations) X(qps_made) \
	X(delayed)     /* packets that are still on their way to this port */ \
	X(contexts) X(qps) X(cqs) X(mrs)
#define FABRIC_ALL(X) FABRIC_FAULTS(X) FABRIC_PROPERTIES(X) FABRIC_COUNTERS(X)

#define FABRIC_NAME 64
#define FABRIC_GIDS 16
#define FABRIC_QPS 4096

#define FABRIC_ENUM(name) K_##name,
enum fabric_knob { FABRIC_ALL(FABRIC_ENUM) FABRIC_KNOBS };

struct fabric_port {
	char name[FABRIC_NAME]; /* HOST/DEVICE, or HOST/DEVICE:PORT after the first port */
	int64_t value[FABRIC_KNOBS];
	int64_t raised[FABRIC_KNOBS]; /* how often it was set to other than 0: a short fault is not missed */
	uint8_t gids[FABRIC_GIDS][16];
	uint32_t owners[FABRIC_QPS]; /* for each queue pair number of the device, the socket of its process */
};

struct fabric_state {
	int64_t count, serial;
	struct fabric_port ports[];
};

static inline size_t fabric_size(const struct fabric_state *state)
{
	return sizeof *state + (size_t)state->count * sizeof state->ports[0];
}

/* NULL if there is no fabric. */
static inline struct fabric_state *fabric_map(void)
{
	char path[4096];
	snprintf(path, sizeof path, "%s/state", getenv("RDMA_FABRIC") ? getenv("RDMA_FABRIC") : "/nonexistent");
	int fd = open(path, O_RDWR | O_CLOEXEC);
	if (fd < 0)
		return NULL;
	void *state = mmap(NULL, (size_t)lseek(fd, 0, SEEK_END), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
	close(fd);
	return state == MAP_FAILED ? NULL : (struct fabric_state *)state;
}

/* Make every process with an open device look at its ports. */
static inline void fabric_wake(void)
{
	char path[4096];
	snprintf(path, sizeof path, "%s/sockets", getenv("RDMA_FABRIC"));
	DIR *folder = opendir(path);
	int fd = socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
	for (struct dirent *entry; (entry = readdir(folder));) {
		struct sockaddr_un to = {AF_UNIX, ""};
		snprintf(to.sun_path, sizeof to.sun_path, "/proc/self/fd/%d/%.20s", dirfd(folder), entry->d_name);
		sendto(fd, "", 1, 0, (struct sockaddr *)&to, sizeof to);
	}
	close(fd);
	closedir(folder);
}

enum fabric_verb { FABRIC_GET, FABRIC_SET, FABRIC_MEND, FABRIC_MOVE_GID };

static inline int64_t fabric_apply(enum fabric_verb verb, const char *ports, const char *name, int64_t value)
{
#define FABRIC_TEXT(name) #name,
	static const char *const names[] = {FABRIC_ALL(FABRIC_TEXT)};
	struct fabric_state *state = fabric_map();
	int knob = 0, found = 0;
	int64_t sum = 0;
	while (knob < FABRIC_KNOBS && strcmp(names[knob], name))
		knob++;
	for (int i = 0; state && knob < FABRIC_KNOBS && i < state->count; i++) {
		struct fabric_port *port = &state->ports[i];
		if (fnmatch(ports, port->name, 0))
			continue;
		found = 1;
		sum += __atomic_load_n(&port->value[knob], __ATOMIC_SEQ_CST);
		if (verb == FABRIC_MOVE_GID) {
			uint8_t held[32];
			memcpy(held, port->gids[2], 32);
			memcpy(port->gids[2], port->gids[4], 32);
			memcpy(port->gids[4], held, 32);
		}
		if (verb == FABRIC_MEND)
			for (int fault = 0; fault < K_rail; fault++)
				__atomic_store_n(&port->value[fault], 0, __ATOMIC_SEQ_CST);
		else if (verb != FABRIC_GET) {
			__atomic_store_n(&port->value[knob], value, __ATOMIC_SEQ_CST);
			__atomic_fetch_add(&port->raised[knob], value != 0, __ATOMIC_SEQ_CST);
		}
	}
	if (!found) {
		fprintf(stderr, "the fabric has no port %s, or no knob %s\n", ports, name);
		abort();
	}
	munmap(state, fabric_size(state));
	if (verb != FABRIC_GET)
		fabric_wake();
	return sum;
}

/* `ports` is a shell pattern of ports' names. */
static inline int64_t fabric_get(const char *ports, const char *knob) { return fabric_apply(FABRIC_GET, ports, knob, 0); }
static inline void fabric_set(const char *ports, const char *knob, int64_t value) { fabric_apply(FABRIC_SET, ports, knob, value); }
static inline void fabric_mend(const char *ports) { fabric_apply(FABRIC_MEND, ports, "down", 0); }
static inline void fabric_move_gid(const char *ports) { fabric_apply(FABRIC_MOVE_GID, ports, "gid_changes", 1); }
