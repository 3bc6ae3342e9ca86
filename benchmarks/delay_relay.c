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
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

#define SLOTS 256
#define SECOND 1000000000LL

/* The packets that have come from one interface. */
static struct queue {
	size_t in, out;
	struct packet {
		int64_t due;
		ssize_t size;
		char bytes[66 << 10];
	} slots[SLOTS];
} queues[2];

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

int main(int count, char **words)
{
	if (count != 4)
		errx(2, "usage: delay_relay NAME NAME MICROSECONDS");
	struct pollfd ends[2] = { { .fd = make_interface(words[1]) }, { .fd = make_interface(words[2]) } };
	int64_t delay = atoll(words[3]) * 1000;

	puts("ready");
	fflush(stdout);
	for (;;) {
		int64_t wait = SECOND - 1;

		for (int end = 0; end < 2; end++) {
			struct queue *queue = &queues[end];

			for (; queue->in - queue->out < SLOTS; queue->in++) {
				struct packet *packet = &queue->slots[queue->in % SLOTS];

				if ((packet->size = read(ends[end].fd, packet->bytes, sizeof(packet->bytes))) < 0)
					break;
				packet->due = now() + delay;
			}
			for (; queue->out < queue->in; queue->out++) {
				struct packet *packet = &queue->slots[queue->out % SLOTS];
				int64_t left = packet->due - now();

				if (left > 0) {
					wait = left < wait ? left : wait;
					break;
				}
				if (write(ends[!end].fd, packet->bytes, (size_t)packet->size) < 0)
					continue; /* that interface is not up yet */
			}
			ends[end].events = queue->in - queue->out < SLOTS ? POLLIN : 0;
		}
		ppoll(ends, 2, &(struct timespec){ .tv_nsec = wait }, NULL);
	}
}
