/* Joins two new TUN interfaces, and delays each packet between them: delay_relay NAME NAME MICROSECONDS.
 *
 * It needs no netem, and unlike a relay of connections it lets TCP itself see the delay. It prints a line once
 * the interfaces exist. */
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/queue.h>
#include <time.h>
#include <unistd.h>

#define LARGEST_PACKET (66 << 10)
#define SECOND 1000000000LL

struct packet {
	STAILQ_ENTRY(packet) next;
	int64_t due;
	size_t size;
	char bytes[];
};

/* The packets that have come from one interface. Their number has no limit, which would be one of the rate too:
 * the more connections share the link, the smaller their packets are. */
static STAILQ_HEAD(queue, packet) queues[2] = { STAILQ_HEAD_INITIALIZER(queues[0]), STAILQ_HEAD_INITIALIZER(queues[1]) };

static int64_t now(void)
{
	struct timespec time;

	clock_gettime(CLOCK_MONOTONIC, &time);
	return time.tv_sec * SECOND + time.tv_nsec;
}

/* With offloads, as a NIC has them, a packet holds up to 64 KiB. */
static int make_interface(const char *name)
{
	struct ifreq request = { .ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR };
	int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK);

	snprintf(request.ifr_name, IFNAMSIZ, "%s", name);
	if (fd < 0 || ioctl(fd, TUNSETIFF, &request) || ioctl(fd, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4))
		err(1, "%s", name);
	return fd;
}

static void receive(int fd, struct queue *queue, int64_t delay)
{
	static char bytes[LARGEST_PACKET];

	for (ssize_t size; (size = read(fd, bytes, sizeof(bytes))) > 0;) {
		struct packet *packet = malloc(sizeof(*packet) + (size_t)size);

		if (!packet)
			err(1, "malloc");
		*packet = (struct packet){ .due = now() + delay, .size = (size_t)size };
		memcpy(packet->bytes, bytes, packet->size);
		STAILQ_INSERT_TAIL(queue, packet, next);
	}
}

/* Send the packets that are due, and return the time until the next one is. */
static int64_t send_due(int fd, struct queue *queue)
{
	for (struct packet *packet; (packet = STAILQ_FIRST(queue)); free(packet)) {
		int64_t left = packet->due - now();

		if (left > 0)
			return left;
		STAILQ_REMOVE_HEAD(queue, next);
		if (write(fd, packet->bytes, packet->size) < 0)
			continue; /* that interface is not up yet */
	}
	return SECOND;
}

int main(int count, char **words)
{
	if (count != 4)
		errx(2, "usage: delay_relay NAME NAME MICROSECONDS");
	struct pollfd ends[2] = { { make_interface(words[1]), POLLIN, 0 }, { make_interface(words[2]), POLLIN, 0 } };
	int64_t delay = atoll(words[3]) * 1000;

	puts("ready");
	fflush(stdout);
	for (;;) {
		int64_t wait = SECOND - 1;

		for (int end = 0; end < 2; end++) {
			receive(ends[end].fd, &queues[end], delay);
			int64_t left = send_due(ends[!end].fd, &queues[end]);

			wait = left < wait ? left : wait;
		}
		ppoll(ends, 2, &(struct timespec){ .tv_nsec = wait }, NULL);
	}
}
