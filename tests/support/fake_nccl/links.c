/* How ranks meet at the root of a unique id, and the TCP connection between each two. */
#include "inside.h"

#include <errno.h>
#include <ifaddrs.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/random.h>

/* The start of a unique id, laid out as NCCL's (bootstrap.h). */
struct handle {
	uint64_t magic;
	struct sockaddr_in root;
};

struct hello {
	uint64_t magic;
	int rank, size, pid;
	struct sockaddr_in address;
};

struct root {
	uint64_t magic;
	int fd;
};

/* Chosen once for the life of the process, as NCCL's is. */
static struct sockaddr_in own = { .sin_family = AF_INET };

static void choose_address(void)
{
	const char *wanted = getenv("NCCL_SOCKET_IFNAME") ?: "lo";
	struct ifaddrs *all, *one;

	if (getifaddrs(&all))
		abort();
	for (one = all; one; one = one->ifa_next)
		if (one->ifa_addr && one->ifa_addr->sa_family == AF_INET && !strncmp(one->ifa_name, wanted, strlen(wanted)))
			break;
	if (!one)
		exit(complain(SYSTEM_ERROR, "no interface matches NCCL_SOCKET_IFNAME"));
	own.sin_addr = ((struct sockaddr_in *)one->ifa_addr)->sin_addr;
	freeifaddrs(all);
}

static int give_up(int fd, const char *call)
{
	fprintf(stderr, "fake NCCL: %s: %m\n", call);
	close(fd);
	return -1;
}

static int listener(struct sockaddr_in *address)
{
	static pthread_once_t once = PTHREAD_ONCE_INIT;
	socklen_t size = sizeof(*address);
	int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);

	pthread_once(&once, choose_address);
	if (bind(fd, &own, sizeof(own)) || getsockname(fd, address, &size) || listen(fd, MOST_RANKS))
		return give_up(fd, "bind");
	return fd;
}

static int dial(const struct sockaddr_in *address)
{
	int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);

	return connect(fd, address, sizeof(*address)) ? give_up(fd, "connect") : fd;
}

static int await(int fd, short event, int cancel)
{
	struct pollfd fds[] = { { fd, event, 0 }, { cancel, POLLIN, 0 } };

	while (poll(fds, 2, -1) < 0)
		;
	return fds[1].revents ? SYSTEM_ERROR : OK;
}

int transfer(int fd, void *data, size_t bytes, short direction, int cancel)
{
	for (size_t at = 0; at < bytes;) {
		ssize_t done = direction == POLLIN ? recv(fd, (char *)data + at, bytes - at, MSG_DONTWAIT) :
						     send(fd, (char *)data + at, bytes - at, MSG_DONTWAIT | MSG_NOSIGNAL);
		if (done > 0)
			at += done;
		else if (done == 0 || errno != EAGAIN)
			return REMOTE_ERROR;
		else
			TRY(await(fd, direction, cancel));
	}
	return OK;
}

pthread_t spawn(const char *name, void *(*run)(void *), void *argument)
{
	pthread_t thread;

	if (pthread_create(&thread, NULL, run, argument))
		abort();
	if (name && atoi(getenv("NCCL_SET_THREAD_NAME") ?: "0"))
		pthread_setname_np(thread, name);
	return thread;
}

/* Serves one meeting. A rank that comes twice ends it. */
static void *serve_root(void *argument)
{
	struct root *root = argument;
	struct hello table[MOST_RANKS] = { 0 }, hello;
	int fds[MOST_RANKS + 1], came = 0, size = 1;
	bool right = true;

	while (right && came < size) {
		int fd = accept4(root->fd, NULL, NULL, SOCK_CLOEXEC);
		if (fd < 0 && errno != EINTR)
			abort();
		if (transfer(fd, &hello, sizeof(hello), POLLIN, -1) || hello.magic != root->magic) {
			close(fd);
			continue;
		}
		right = !table[hello.rank].size && (!came || size == hello.size);
		size = hello.size;
		table[hello.rank] = hello;
		fds[came++] = fd;
	}
	close(root->fd);
	while (came--) {
		if (right)
			transfer(fds[came], table, sizeof(table), POLLOUT, -1);
		close(fds[came]);
	}
	free(root);
	return NULL;
}

int root_start(unique_id *id)
{
	struct handle handle;
	int fd = listener(&handle.root);

	if (fd < 0 || getrandom(&handle.magic, sizeof(handle.magic), 0) < 0)
		return SYSTEM_ERROR;
	struct root *root = malloc(sizeof(*root));
	*root = (struct root){ handle.magic, fd };
	memset(id, 0, sizeof(*id));
	memcpy(id, &handle, sizeof(handle));
	pthread_detach(spawn("NCCL BootstrapR", serve_root, root));
	return OK;
}

/* NULL: nothing more will come. */
static void deliver(struct link *link, struct message *message)
{
	struct message **last = &link->inbox;

	pthread_mutex_lock(&mutex);
	while (*last)
		last = &(*last)->next;
	*last = message;
	link->ended |= !message;
	pthread_cond_broadcast(&changed);
	pthread_mutex_unlock(&mutex);
}

static int transfer_data(struct link *link, struct message *message, short direction)
{
	if (link->comm->has_net && message->bytes)
		return net_transfer(link, message->data, message->bytes, direction);
	return transfer(link->fd, message->data, message->bytes, direction, link->comm->cancel);
}

/* With a plugin, only the bootstrap and a host's own ranks need the first NIC. */
static int transfer_head(struct link *link, struct message *head, short direction)
{
	if (link->comm->has_net && !link->neighbor)
		return net_transfer(link, head, sizeof(*head), direction);
	return transfer(link->fd, head, sizeof(*head), direction, link->comm->cancel);
}

static void *read_link(void *argument)
{
	struct link *link = argument;

	link->head = malloc(sizeof(*link->head)); /* never freed: the plugin may still write to it */
	while (!transfer_head(link, link->head, POLLIN)) {
		struct message *message = malloc(sizeof(*message) + link->head->bytes);
		*message = *link->head;
		if (transfer_data(link, message, POLLIN))
			break; /* not freed: the plugin may still write to it */
		deliver(link, message);
	}
	deliver(link, NULL);
	return NULL;
}

/* Takes over the message. The link's reader reports a failure. */
void link_send(struct link *link, struct message *message)
{
	if (link == &link->comm->links[link->comm->rank]) {
		deliver(link, message);
		return;
	}
	pthread_mutex_lock(&link->sending);
	if (transfer_head(link, message, POLLOUT) || transfer_data(link, message, POLLOUT))
		shutdown(link->fd, SHUT_RDWR);
	else
		free(message);
	pthread_mutex_unlock(&link->sending);
}

/* The caller holds the mutex. */
struct message *link_take(struct link *link, enum channel channel)
{
	for (struct message **at = &link->inbox, *found; (found = *at); at = &found->next)
		if (found->channel == channel) {
			*at = found->next;
			return found;
		}
	return NULL;
}

static int meet(struct comm *comm, int door, struct sockaddr_in address)
{
	struct handle handle;

	memcpy(&handle, &comm->id, sizeof(handle));
	struct hello table[MOST_RANKS], hello = { handle.magic, comm->rank, comm->size, getpid(), address };
	int fd = dial(&handle.root);
	int error = transfer(fd, &hello, sizeof(hello), POLLOUT, comm->cancel) ?:
			    transfer(fd, table, sizeof(table), POLLIN, comm->cancel);
	close(fd);
	TRY(error);
	for (int peer = 0; peer < comm->size; peer++) {
		comm->links[peer].neighbor =
			table[peer].address.sin_addr.s_addr == address.sin_addr.s_addr && table[peer].pid != getpid();
		if (peer < comm->rank) {
			fd = comm->links[peer].fd = dial(&table[peer].address);
			TRY(transfer(fd, &comm->rank, sizeof(int), POLLOUT, comm->cancel));
		} else if (peer > comm->rank) {
			int caller;
			TRY(await(door, POLLIN, comm->cancel));
			fd = accept4(door, NULL, NULL, SOCK_CLOEXEC);
			if (transfer(fd, &caller, sizeof(int), POLLIN, comm->cancel)) {
				close(fd);
				return REMOTE_ERROR;
			}
			comm->links[caller].fd = fd;
		}
	}
	return OK;
}

int links_open(struct comm *comm)
{
	struct sockaddr_in address;
	int error = fake_nccl_fault("bootstrap");

	TRY(error < 0 ? await(-1, 0, comm->cancel) : error);
	if ((comm->door = listener(&address)) < 0)
		return SYSTEM_ERROR;
	TRY(meet(comm, comm->door, address) ?: net_open(comm));
	for (struct link *link = comm->links; link < comm->links + comm->size; link++)
		if (link->fd >= 0) {
			setsockopt(link->fd, IPPROTO_TCP, TCP_NODELAY, &(int){ 1 }, sizeof(int));
			link->reader = spawn("NCCL Service", read_link, link);
			link->reading = true;
		}
	return OK;
}

void links_close(struct comm *comm)
{
	for (struct link *link = comm->links; link < comm->links + comm->size; link++) {
		if (link->reading)
			pthread_join(link->reader, NULL);
		close(link->fd);
	}
	close(comm->door);
	net_close(comm);
}
