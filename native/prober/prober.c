/* cw-prober: sends a node's probes every 10 ms, and collects those of other nodes (docs/internals/probes.md).
 *
 * The agent makes the sockets, and does all counting. It writes `struct setup`, the NICs and the flows to stdin, and
 * then requests of one byte for each flow. Each is answered on stdout (coordinator/node/probing/prober.py).
 * The prober ends with its stdin, and sends nothing while the agent does not ask. */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <netinet/icmp6.h>
#include <netinet/in.h>
#include <netinet/ip_icmp.h>
#include <poll.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#include <linux/errqueue.h>
#include <linux/net_tstamp.h>
#include <linux/sock_diag.h>

#define SECOND 1000000000LL
#define TICK (SECOND / 100)
#define ABANDONED (10 * SECOND)
/* The wall clock has been set, or is being slewed fast, if it gains this much in a tick. */
#define CLOCK_STEP 20000
#define FULL_EVERY 8
#define MAX_ARRIVALS 65536
#define BATCH 32
#define MUTE 255
#define VERSION 1

struct setup {
	uint64_t key[2];
	uint32_t epoch, nics, flows, per_tick;
};

struct flow_setup {
	int32_t fd;
	uint32_t id, full_size;
	struct sockaddr_in6 peer; /* or a sockaddr_in */
};

/* On the wire, in little-endian order. A full-sized probe is filled up with zeros. */
struct probe {
	uint32_t version, flow, epoch, number;
	int64_t previous_sent; /* by the sender's clock; 0 if unknown */
	uint64_t proof;        /* SipHash-2-4 of the fields above, with the run's key */
};

struct flow_report {
	uint32_t sent, answered_ttl;
	struct in6_addr hop; /* who answered the last trace; IPv4 is mapped */
};

struct arrival {
	uint32_t flow, epoch, number, ttl;
	int64_t previous_sent, received;
};

/* The kernel stamps by the wall clock, which may be set. All times that leave here are by CLOCK_MONOTONIC_RAW. */
struct clock_offset {
	int64_t raw_minus_wall;
	uint32_t steps;
};

static struct flow {
	struct flow_setup is;
	struct clock_offset when_sent;
	int64_t stamp;
	uint8_t request, traced_ttl;
} *flows;

static struct nic {
	int32_t fd;
	uint32_t first, count, next;
} *nics;

static struct setup setup;
static struct flow_report *reports;
static struct arrival arrivals[MAX_ARRIVALS];
static uint32_t arrived;
static struct clock_offset offset;
static bool just_stepped;

static int64_t nanoseconds(const struct timespec *time)
{
	return time->tv_sec * SECOND + time->tv_nsec;
}

static int64_t now(clockid_t clock)
{
	struct timespec time;

	clock_gettime(clock, &time);
	return nanoseconds(&time);
}

static void compare_clocks(void)
{
	int64_t shortest = INT64_MAX, found = 0;

	for (int i = 0; i < 3; i++) {
		int64_t before = now(CLOCK_MONOTONIC_RAW), wall = now(CLOCK_REALTIME), took = now(CLOCK_MONOTONIC_RAW) - before;

		if (took < shortest) {
			shortest = took;
			found = before + took / 2 - wall;
		}
	}
	just_stepped = llabs(found - offset.raw_minus_wall) > CLOCK_STEP;
	offset = (struct clock_offset){ found, offset.steps + just_stepped };
}

static uint64_t rotated(uint64_t value, int by)
{
	return value << by | value >> (64 - by);
}

static void sip_rounds(uint64_t v[4], int count)
{
	while (count--) {
		v[0] += v[1], v[1] = rotated(v[1], 13) ^ v[0], v[0] = rotated(v[0], 32);
		v[2] += v[3], v[3] = rotated(v[3], 16) ^ v[2];
		v[0] += v[3], v[3] = rotated(v[3], 21) ^ v[0];
		v[2] += v[1], v[1] = rotated(v[1], 17) ^ v[2], v[2] = rotated(v[2], 32);
	}
}

/* SipHash-2-4 of the probe's other fields. */
static uint64_t proof_of(const struct probe *probe)
{
	uint64_t words[4] = { [3] = 24ULL << 56 };
	uint64_t v[4] = { setup.key[0] ^ 0x736f6d6570736575, setup.key[1] ^ 0x646f72616e646f6d,
			  setup.key[0] ^ 0x6c7967656e657261, setup.key[1] ^ 0x7465646279746573 };

	memcpy(words, probe, 24);
	for (int i = 0; i < 4; i++) {
		v[3] ^= words[i];
		sip_rounds(v, 2);
		v[0] ^= words[i];
	}
	v[2] ^= 0xff;
	sip_rounds(v, 4);
	return v[0] ^ v[1] ^ v[2] ^ v[3];
}

static struct packet {
	struct probe probe;
	struct iovec vector;
	_Alignas(struct cmsghdr) char control[256];
} packets[BATCH];
static struct mmsghdr messages[BATCH];

/* Returns how many of `packets` and `messages` it has filled. */
static int receive(int fd, int most, int flags)
{
	for (int i = 0; i < most; i++) {
		packets[i].vector = (struct iovec){ &packets[i].probe, sizeof(struct probe) };
		messages[i].msg_hdr = (struct msghdr){ .msg_iov = &packets[i].vector, .msg_iovlen = 1,
			.msg_control = packets[i].control, .msg_controllen = sizeof(packets[i].control) };
	}
	return recvmmsg(fd, messages, most, flags | MSG_DONTWAIT, NULL);
}

/* Returns the data of a message's first control message of either kind. */
static void *control_of(int i, int level, int type, int level6, int type6)
{
	struct msghdr *header = &messages[i].msg_hdr;

	for (struct cmsghdr *one = CMSG_FIRSTHDR(header); one; one = CMSG_NXTHDR(header, one))
		if ((one->cmsg_level == level && one->cmsg_type == type) || (one->cmsg_level == level6 && one->cmsg_type == type6))
			return CMSG_DATA(one);
	return NULL;
}

static int64_t stamp_of(int i)
{
	struct timespec *stamp = control_of(i, SOL_SOCKET, SO_TIMESTAMPING, -1, -1);

	return stamp ? nanoseconds(stamp) : 0;
}

/* If `arrivals` is full, the socket overflows, and the agent sees that in its count of drops. */
static void collect_probes(const struct nic *nic)
{
	for (int round = 0, count = BATCH; count == BATCH && round < 64 && arrived + BATCH <= MAX_ARRIVALS; round++) {
		count = receive(nic->fd, BATCH, 0);
		for (int i = 0; i < count; i++) {
			const struct probe *probe = &packets[i].probe;
			int *ttl = control_of(i, SOL_IP, IP_TTL, SOL_IPV6, IPV6_HOPLIMIT);
			int64_t stamp = just_stepped ? 0 : stamp_of(i);

			if (messages[i].msg_len == sizeof(*probe) && probe->version == VERSION && probe->proof == proof_of(probe))
				arrivals[arrived++] = (struct arrival){ probe->flow, probe->epoch, probe->number, ttl ? *ttl : 0,
					probe->previous_sent, stamp ? stamp + offset.raw_minus_wall : 0 };
		}
	}
}

static void note_hop(uint32_t number, int i, const struct sock_extended_err *error)
{
	const struct sockaddr_in6 *who = (const void *)SO_EE_OFFENDER(error);
	uint8_t ttl = flows[number].traced_ttl, *quoted = (uint8_t *)&packets[i].probe;

	/* A router may quote nothing of the packet. If it does, that tells a late answer, or a probe in a loop. */
	if (messages[i].msg_len && *quoted != (0x80 | ttl))
		return;
	reports[number].answered_ttl = ttl;
	if (who->sin6_family == AF_INET6) {
		reports[number].hop = who->sin6_addr;
	} else {
		reports[number].hop = (struct in6_addr){ .s6_addr = { [10] = 0xff, [11] = 0xff } };
		memcpy(reports[number].hop.s6_addr + 12, &((const struct sockaddr_in *)who)->sin_addr, 4);
	}
}

/* The error queue has the time at which the last probe left, and the answers of routers. */
static void read_errors(uint32_t number)
{
	for (int round = 0, count = 4; count == 4 && round < 64; round++) {
		count = receive(flows[number].is.fd, 4, MSG_ERRQUEUE);
		for (int i = 0; i < count; i++) {
			const struct sock_extended_err *error = control_of(i, SOL_IP, IP_RECVERR, SOL_IPV6, IPV6_RECVERR);

			if (!error)
				continue;
			if (error->ee_origin == SO_EE_ORIGIN_TIMESTAMPING)
				flows[number].stamp = stamp_of(i);
			else if ((error->ee_origin == SO_EE_ORIGIN_ICMP && error->ee_type == ICMP_TIME_EXCEEDED) ||
				 (error->ee_origin == SO_EE_ORIGIN_ICMP6 && error->ee_type == ICMP6_TIME_EXCEEDED))
				note_hop(number, i, error);
		}
	}
}

static bool send_with(struct flow *flow, void *data, size_t size, int level, int type, int value)
{
	_Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof(value))] = { 0 };
	struct iovec vector = { data, size };
	struct msghdr header = { .msg_name = &flow->is.peer, .msg_namelen = sizeof(flow->is.peer), .msg_iov = &vector,
		.msg_iovlen = 1, .msg_control = control, .msg_controllen = sizeof(control) };
	struct cmsghdr *option = CMSG_FIRSTHDR(&header);

	*option = (struct cmsghdr){ .cmsg_len = CMSG_LEN(sizeof(value)), .cmsg_level = level, .cmsg_type = type };
	memcpy(CMSG_DATA(option), &value, sizeof(value));
	return sendmsg(flow->is.fd, &header, MSG_DONTWAIT) >= 0;
}

static void send_probe(uint32_t number)
{
	static union {
		struct probe probe;
		char bytes[65536];
	} packet;
	struct flow *flow = &flows[number];
	uint32_t next = reports[number].sent + 1;
	bool full = (next + flow->is.id / 2) % FULL_EVERY == 0;

	read_errors(number);
	packet.probe = (struct probe){ VERSION, flow->is.id, setup.epoch, next, 0, 0 };
	if (flow->stamp && flow->when_sent.steps == offset.steps)
		packet.probe.previous_sent = flow->stamp + flow->when_sent.raw_minus_wall;
	packet.probe.proof = proof_of(&packet.probe);
	/* A full-sized probe takes longer on the wire, so it is not timed. One that does not leave gets no number,
	 * unless the NIC's MTU has become too small: that is a loss. */
	if (send_with(flow, &packet, full ? (uint16_t)flow->is.full_size : sizeof(struct probe), SOL_SOCKET, SO_TIMESTAMPING,
		      full ? 0 : SOF_TIMESTAMPING_TX_SOFTWARE) || errno == EMSGSIZE) {
		reports[number].sent = next;
		flow->stamp = 0;
		flow->when_sent = offset;
	}
}

static void send_trace(uint32_t number, uint8_t ttl)
{
	bool six = flows[number].is.peer.sin6_family == AF_INET6;
	uint8_t mark = 0x80 | ttl;

	read_errors(number);
	flows[number].traced_ttl = ttl;
	reports[number].answered_ttl = 0;
	send_with(&flows[number], &mark, 1, six ? SOL_IPV6 : SOL_IP, six ? IPV6_HOPLIMIT : IP_TTL, ttl);
}

static void tick(bool sending)
{
	compare_clocks();
	for (struct nic *nic = nics; nic < nics + setup.nics; nic++) {
		collect_probes(nic);
		for (uint32_t i = 0; sending && nic->count && i < setup.per_tick; i++) {
			uint32_t number = nic->first + nic->next++ % nic->count;

			if (flows[number].request != MUTE)
				send_probe(number);
		}
	}
}

static void transfer(int fd, void *data, size_t size)
{
	for (char *at = data; size;) {
		ssize_t done = fd == STDIN_FILENO ? read(fd, at, size) : write(fd, at, size);

		if (!done || (done < 0 && errno != EINTR))
			exit(0); /* the agent has ended the run, or has died */
		if (done > 0)
			at += done, size -= done;
	}
}

/* A flow's byte is 0, a TTL to trace it with, or MUTE. The answer tells of the traces of the request before. */
static void answer(uint8_t *request)
{
	transfer(STDIN_FILENO, request, setup.flows);
	tick(false);
	for (uint32_t number = 0; number < setup.flows; number++)
		if (flows[number].request && flows[number].request != MUTE)
			read_errors(number);
	transfer(STDOUT_FILENO, &arrived, sizeof(arrived));
	transfer(STDOUT_FILENO, reports, setup.flows * sizeof(*reports));
	for (struct nic *nic = nics; nic < nics + setup.nics; nic++) {
		uint32_t memory[SK_MEMINFO_VARS] = { 0 };
		socklen_t size = sizeof(memory);

		getsockopt(nic->fd, SOL_SOCKET, SO_MEMINFO, memory, &size);
		transfer(STDOUT_FILENO, &memory[SK_MEMINFO_DROPS], sizeof(*memory));
	}
	transfer(STDOUT_FILENO, arrivals, arrived * sizeof(*arrivals));
	arrived = 0;
	for (uint32_t number = 0; number < setup.flows; number++)
		if ((flows[number].request = request[number]) && request[number] != MUTE)
			send_trace(number, request[number]);
}

int main(void)
{
	transfer(STDIN_FILENO, &setup, sizeof(setup));
	uint8_t *request = calloc(setup.flows, 1);

	nics = calloc(setup.nics, sizeof(*nics));
	flows = calloc(setup.flows, sizeof(*flows));
	reports = calloc(setup.flows, sizeof(*reports));
	if (!request || !nics || !flows || !reports)
		err(1, "calloc");
	transfer(STDIN_FILENO, nics, setup.nics * sizeof(*nics));
	for (uint32_t number = 0; number < setup.flows; number++)
		transfer(STDIN_FILENO, &flows[number].is, sizeof(flows[number].is));
	for (int64_t due = now(CLOCK_MONOTONIC), asked = due;;) {
		int64_t time = now(CLOCK_MONOTONIC);
		struct pollfd agent = { STDIN_FILENO, POLLIN, 0 };

		if (time >= due) {
			tick(time - asked < ABANDONED);
			/* Ticks that were missed are left out: a burst would be a queue of our own. */
			due += (time - due) / TICK * TICK + TICK;
		}
		if (ppoll(&agent, 1, &(struct timespec){ 0, due - time }, NULL) > 0) {
			answer(request);
			asked = now(CLOCK_MONOTONIC);
		}
	}
}
