/* Payloads through a net plugin, by version 11 of its table (native/nccl_net/abi.h). */
#include "inside.h"

#include <dlfcn.h>
#include <poll.h>
#include <stdarg.h>

#define NAP_US 500
#define LONGEST_NAP_US 8000
#define WARNING 2

static _Atomic int users;
static _Atomic bool forgotten;

static const struct {
	const char *name;
	int (*init)(void **context, uint64_t comm, int *config, void *log, void *profiler);
	void *devices, *properties;
	int (*listen)(void *context, int device, void *handle, void **listener);
	int (*connect)(void *context, int device, void *handle, void **sender, void **offload);
	int (*accept)(void *listener, void **receiver, void **offload);
	void *registration[3];
	int (*send)(void *sender, void *data, size_t bytes, int tag, void *region, void *profile, void **request);
	int (*receive)(void *receiver, int count, void **data, size_t *bytes, int *tags, void **regions, void **profiles,
		       void **request);
	void *flush;
	int (*test)(void *request, int *done, int *bytes);
	int (*close_send)(void *), (*close_receive)(void *), (*close_listen)(void *);
	void *offloads[3];
	int (*finalize)(void *context);
} *net;

static void log_warning(int level, unsigned long flags, const char *file, int line, const char *format, ...)
{
	char text[512];
	va_list values;

	va_start(values, format);
	vsnprintf(text, sizeof(text), format, values);
	va_end(values);
	if (level == WARNING)
		complain(OK, text);
}

static int nap(struct comm *comm, int us)
{
	usleep(us);
	return comm->aborted ? SYSTEM_ERROR : OK;
}

static int pair_up(struct link *link, void *listener, unique_id *handle)
{
	struct comm *comm = link->comm;
	void *offload = NULL;

	TRY(transfer(link->fd, handle, sizeof(*handle), POLLOUT, comm->cancel));
	TRY(transfer(link->fd, handle, sizeof(*handle), POLLIN, comm->cancel));
	while (!link->net_send || !link->net_receive) {
		if (!link->net_send)
			TRY(net->connect(comm->net, 0, handle, &link->net_send, &offload));
		if (!link->net_receive)
			TRY(net->accept(listener, &link->net_receive, &offload));
		TRY(nap(comm, NAP_US));
	}
	return OK;
}

int net_open(struct comm *comm)
{
	const char *path = getenv("FAKE_NCCL_NET") ?: getenv("NCCL_NET_PLUGIN");

	if (!path || *path != '/')
		return OK;
	if (forgotten)
		return complain(INVALID_USAGE, "the net plugin was unloaded, and its name forgotten");
	void *library = dlopen(path, RTLD_NOW);
	if (!library || !(net = dlsym(library, "ncclNetPlugin_v11")))
		return complain(SYSTEM_ERROR, dlerror());
	TRY(net->init(&comm->net, 0, &(int){ -1 }, log_warning, NULL));
	comm->has_net = true;
	users++;
	for (struct link *link = comm->links; link < comm->links + comm->size; link++) {
		_Alignas(8) unique_id handle;
		void *listener;
		if (link->fd < 0)
			continue;
		TRY(net->listen(comm->net, 0, &handle, &listener));
		int error = pair_up(link, listener, &handle);
		net->close_listen(listener);
		TRY(error);
	}
	return OK;
}

void net_close(struct comm *comm)
{
	for (struct link *link = comm->links; link < comm->links + comm->size; link++) {
		if (link->net_send)
			net->close_send(link->net_send);
		if (link->net_receive)
			net->close_receive(link->net_receive);
	}
	if (comm->has_net && !getenv("FAKE_NCCL_NET_STAYS"))
		net->finalize(comm->net);
	int version = setting("FAKE_NCCL_VERSION", 23007);
	if (comm->has_net && !--users && !setting("NCCL_NET_PLUGIN_REF_COUNT", 0))
		forgotten = version >= 22800 && version < 23003;
}

int net_transfer(struct link *link, void *data, size_t bytes, short direction)
{
	void *request = NULL, *none = NULL;

	for (int done = 0, tag = 0, size, us = NAP_US; !done; us += us < LONGEST_NAP_US ? us / 4 : 0) {
		if (!request)
			TRY(direction == POLLOUT ? net->send(link->net_send, data, bytes, tag, NULL, NULL, &request) :
						   net->receive(link->net_receive, 1, &data, &bytes, &tag, &none, &none, &request));
		TRY(nap(link->comm, us));
		if (request)
			TRY(net->test(request, &done, &size));
	}
	return OK;
}
