/* Proxy contexts: their devices are closed for a take and opened again afterwards. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <unistd.h>

#include "verbs.h"

static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t changed = PTHREAD_COND_INITIALIZER;
static struct proxy *proxies;

static void lock(void)
{
	pthread_mutex_lock(&mutex);
}

static void unlock(void)
{
	pthread_cond_broadcast(&changed);
	pthread_mutex_unlock(&mutex);
}

struct proxy *proxy_of(const struct context *context)
{
	lock();
	struct proxy *proxy = proxies;
	while (proxy && context != &proxy->shown && context != proxy->real)
		proxy = proxy->next;
	unlock();
	return proxy;
}

static struct use use_of(struct proxy *proxy, bool wait)
{
	lock();
	while (proxy->closing || (wait && !proxy->real && !proxy->closed))
		pthread_cond_wait(&changed, &mutex);
	struct use use = {proxy, proxy->real};
	if (use.real)
		proxy->calls++;
	else
		errno = ENODEV;
	unlock();
	return use;
}

struct use begin_use(struct context *context)
{
	struct proxy *proxy = proxy_of(context);
	return proxy ? use_of(proxy, false) : (struct use){NULL, context};
}

void end_use(struct use *use)
{
	if (!use->proxy || !use->real)
		return;
	lock();
	use->proxy->calls--;
	unlock();
}

/* Called whenever an event thread asks for an event, so it has handled its last. Returns whether its next is our
 * GID_CHANGE. NCCL's threads look only at their own port, so each must get that. */
static bool gets_gid_event(struct proxy *proxy)
{
	static _Thread_local struct {
		bool counted, handling;
		int gid_events;
	} thread;
	lock();
	if (!thread.counted) {
		thread.counted = true;
		thread.gid_events = proxy->gid_events;
		proxy->event_threads++;
	}
	if (thread.handling && thread.gid_events == proxy->gid_events)
		proxy->gid_events_open--;
	thread.handling = proxy->real && thread.gid_events != proxy->gid_events;
	if (thread.handling)
		thread.gid_events = proxy->gid_events;
	unlock();
	return thread.handling;
}

/* A thread blocked in read(2) would keep the device open. */
int get_async_event(struct context *context, void *event)
{
	struct proxy *proxy = proxy_of(context);
	if (!proxy)
		return real.ibv_get_async_event(context, event);
	for (bool ours = gets_gid_event(proxy);; ours = false) {
		struct use use __attribute__((cleanup(end_use))) = use_of(proxy, true);
		if (!use.real)
			return -1;
		if (ours || gets_gid_event(proxy)) {
			*(struct port_event *)event = (struct port_event){.port = 1, .type = EVENT_GID_CHANGE};
			return 0;
		}
		struct pollfd fds[] = {{use.real->event_fd, POLLIN, 0}, {proxy->wake_fd, POLLIN, 0}};
		if (poll(fds, 2, -1) <= 0 || fds[1].revents)
			continue;
		if (real.ibv_get_async_event(use.real, event) == 0)
			return 0;
		if (errno != EAGAIN && errno != EINTR)
			return -1;
	}
}

/* Opens the device. Sets errno on failure. */
static bool attach(struct proxy *proxy, struct device *device)
{
	if ((proxy->wake_fd = eventfd(0, EFD_CLOEXEC)) < 0)
		return false;
	if (!(proxy->real = real.ibv_open_device(device))) {
		close(proxy->wake_fd);
		return false;
	}
	/* Each port has an event thread, and only one of them gets an event. */
	fcntl(proxy->real->event_fd, F_SETFL, O_NONBLOCK);
	return true;
}

/* Closes the device, unless it has objects. */
static bool detach(struct proxy *proxy)
{
	if (!proxy->real)
		return true;
	eventfd_t count = 1;
	proxy->closing = true;
	eventfd_write(proxy->wake_fd, count);
	while (proxy->calls)
		pthread_cond_wait(&changed, &mutex);
	eventfd_read(proxy->wake_fd, &count);
	proxy->closing = false;
	if (proxy->objects && !proxy->closed)
		return false;
	real.ibv_close_device(proxy->real);
	close(proxy->wake_fd);
	proxy->real = NULL;
	return true;
}

/* Asks the kernel: ibv_get_device_guid would answer from a cache that was filled on the old host. */
static uint64_t guid_of(struct context *context)
{
	struct device_attr attr;
	return real.ibv_query_device(context, &attr) ? 0 : attr.guid;
}

static bool is_device_file(const char *path)
{
	for (struct proxy *proxy = proxies; proxy; proxy = proxy->next) {
		char link[32], target[PATH_MAX] = "";
		snprintf(link, sizeof link, "/proc/self/fd/%d", proxy->real ? proxy->real->command_fd : -1);
		if (readlink(link, target, sizeof target - 1) > 0 && !strcmp(path, target))
			return true;
	}
	return false;
}

static void unmap_devices(void)
{
	FILE *maps = fopen("/proc/self/maps", "re");
	if (!maps)
		return;
	char *line = NULL;
	size_t size = 0, start, end;
	while (getline(&line, &size, maps) > 0) {
		line[strcspn(line, "\n")] = 0;
		if (strstr(line, "/uverbs") && is_device_file(strchr(line, '/')) &&
		    sscanf(line, "%zx-%zx", &start, &end) == 2)
			munmap((void *)start, end - start);
	}
	free(line);
	fclose(maps);
}

/* A data loader's workers would keep the devices open. No verbs call here: it would destroy the parent's objects. */
static void forget_in_child(void)
{
	if (proxies)
		unmap_devices();
	for (struct proxy *proxy = proxies; proxy; proxy = proxy->next) {
		if (proxy->real) {
			close(proxy->real->command_fd);
			close(proxy->real->event_fd);
			close(proxy->wake_fd);
		}
		proxy->real = NULL;
		proxy->closing = false;
		proxy->closed = true;
	}
	pthread_cond_init(&changed, NULL);
	unlock();
}

__attribute__((constructor)) static void watch_forks(void)
{
	pthread_atfork(lock, unlock, forget_in_child);
}

struct context *open_device(struct device *device)
{
	struct proxy *proxy = calloc(1, sizeof *proxy);
	if (!proxy)
		return NULL;
	proxy->device = *device;
	proxy->shown = (struct context){&proxy->device, .command_fd = -1, .event_fd = -1, .kind = EXTENDED};
	proxy->extension.query_port = query_port_sized;
	proxy->extension.size = sizeof proxy->extension + sizeof proxy->shown;
	lock();
	if (attach(proxy, device)) {
		proxy->guid = guid_of(proxy->real);
		proxy->next = proxies;
		proxies = proxy;
	} else {
		free(proxy);
		proxy = NULL;
	}
	unlock();
	return proxy ? &proxy->shown : NULL;
}

int close_device(struct context *context)
{
	struct proxy *proxy = proxy_of(context);
	if (!proxy)
		return real.ibv_close_device(context);
	lock();
	proxy->closed = true;
	detach(proxy);
	unlock();
	return 0;
}

/* Closes all devices. Returns 0, or -1 with the cause in `why`; cw_verbs_up is the way back from both. */
EXPORT int cw_verbs_down(char *why, size_t size)
{
	lock();
	struct proxy *proxy = proxies;
	while (proxy && detach(proxy))
		proxy = proxy->next;
	if (proxy)
		snprintf(why, size, "RDMA device %s still has %d protection domains and completion queues",
			 proxy->device.name, (int)proxy->objects);
	unlock();
	return proxy ? -1 : 0;
}

/* By name, because NCCL keeps the name and reads sysfs with it. */
static bool reopen(struct proxy *proxy, char *why, size_t size)
{
	const char *name = proxy->device.name;
	struct device **list = real.ibv_get_device_list(NULL), **device = list;
	while (device && *device && strcmp((*device)->name, name))
		device++;
	if (!device || !*device)
		snprintf(why, size, "this node has no RDMA device %s; restore on a node that has", name);
	else if (!attach(proxy, *device))
		snprintf(why, size, "RDMA device %s can't be opened: %s", name, strerror(errno));
	if (list)
		real.ibv_free_device_list(list);
	if (!proxy->real)
		return false;
	uint64_t guid = guid_of(proxy->real);
	for (int number = 1; number <= UINT8_MAX; number++) {
		const char *misfit = port_misfit(proxy, number, guid != proxy->guid);
		if (misfit) {
			snprintf(why, size, "port %d of RDMA device %s %s", number, name, misfit);
			detach(proxy);
			return false;
		}
	}
	proxy->guid = guid;
	if (caches_roce_gid(proxy)) { /* also on the same node: a new container has new addresses */
		proxy->gid_events++;
		proxy->gid_events_open = proxy->event_threads;
	}
	return true;
}

/* Not for ever, since an event thread ends at an error. replace_cached_gids then sees what is stale. */
static void wait_for_gid_events(struct proxy *proxy)
{
	enum { NAP_US = 1000, MOST_NAPS = 30000 };
	for (int nap = 0; nap < MOST_NAPS && proxy->real && proxy->gid_events_open > 0; nap++)
		usleep(NAP_US);
}

/* Opens this node's devices. Returns 0, or -1 with the cause in `why`. May be repeated. */
EXPORT int cw_verbs_up(char *why, size_t size)
{
	lock();
	struct proxy *proxy = proxies;
	while (proxy && (proxy->real || proxy->closed || reopen(proxy, why, size)))
		proxy = proxy->next;
	struct proxy *all = proxies;
	unlock();
	if (proxy)
		return -1;
	for (proxy = all; proxy; proxy = proxy->next)
		wait_for_gid_events(proxy);
	return replace_cached_gids(all, why, size) ? 0 : -1;
}
