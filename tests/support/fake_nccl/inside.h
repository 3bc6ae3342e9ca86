/* Shared by the files of the stand-ins. __init__.py says how they behave. */
#ifndef FAKE_NCCL_INSIDE_H
#define FAKE_NCCL_INSIDE_H

#define _GNU_SOURCE
#include "api.h"
#include "fake.h"

#include <netinet/in.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define MOST_RANKS 16
#define MOST_SCALARS 8
#define TRY(call) \
	do { \
		int failed_ = (call); \
		if (failed_) \
			return failed_; \
	} while (0)

/* cuda.c */
extern void (*fake_cuda_wait)(void *stream);
int fake_rank(void);
int fake_nccl_fault(const char *call);

#pragma GCC visibility push(hidden)

/* Messages keep their order within a channel. */
enum channel { COLLECTIVE, DATA, READY, BYE, CONNECT_ALL, CONNECT_SENDER, CONNECT_RECEIVER, CHANNELS };

struct message {
	struct message *next;
	enum channel channel;
	uint64_t call; /* what both sides must agree on */
	size_t bytes;
	char data[];
};

struct link {
	struct comm *comm;
	int fd;
	bool neighbor; /* another process of this host */
	bool reading, ended, connected[CHANNELS];
	pthread_mutex_t sending;
	pthread_t reader;
	struct message *inbox, *head;
	void *net_send, *net_receive;
};

struct comm {
	struct comm *next;
	int rank, size, device, file, door;
	int cancel; /* an eventfd that ends every wait */
	bool blocking;
	_Atomic bool starting, finalized, aborted, dead;
	_Atomic int error, queued;
	int64_t stops_ms; /* when its threads will have noticed a Finalize */
	unique_id id;
	struct link links[MOST_RANKS];
	bool scaled[MOST_SCALARS], has_net;
	uint64_t scalars[MOST_SCALARS];
	void *net;
};

/* comms.c */
extern pthread_mutex_t mutex; /* for all lists */
extern pthread_cond_t changed;
int complain(int error, const char *why);
int usable(struct comm *comm, const char *call);
int started(struct comm *comm);
int setting(const char *name, int otherwise);

/* links.c */
pthread_t spawn(const char *name, void *(*run)(void *), void *argument);
int transfer(int fd, void *data, size_t bytes, short direction, int cancel);
int root_start(unique_id *id);
int links_open(struct comm *comm);
void links_close(struct comm *comm);
void link_send(struct link *link, struct message *message);
struct message *link_take(struct link *link, enum channel channel);

/* net.c */
int net_open(struct comm *comm);
void net_close(struct comm *comm);
int net_transfer(struct link *link, void *data, size_t bytes, short direction);

/* streams.c */
bool group_awaits(struct comm *comm);
int gather_now(struct comm *comm, const void *from, void *to, size_t bytes);
size_t size_of(int type);

#pragma GCC visibility pop
#endif
