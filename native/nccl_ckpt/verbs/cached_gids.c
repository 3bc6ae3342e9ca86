/* Renews the GIDs that NCCL keeps, after a restore or migration to another node.
 *
 * From 2.31 on, NCCL reads each port's GID once, when it opens the device. On RoCE it reads it again after the event
 * GID_CHANGE, which contexts.c raises. On InfiniBand it ignores that event. But it keeps the GID in a static table,
 * and 16 bytes with the port's GUID can't be mistaken for anything else. So we replace them there, while NCCL has no
 * communicator. If they are not there, UP fails with the cause, instead of connecting to the old node. */
#define _GNU_SOURCE
#include <link.h>
#include <stdio.h>
#include <string.h>

#include "verbs.h"

enum { GID_BYTES = 16, GID_ALIGNMENT = 8, MOST_CHANGES = 256 };

const void *caching_nccl;

struct changes {
	int count;
	struct change {
		const struct proxy *proxy;
		struct port *port;
		uint8_t gid[GID_BYTES];
		bool replaced;
	} all[MOST_CHANGES];
};

void note_gid(struct proxy *proxy, uint8_t number, int index, const uint8_t *gid)
{
	struct port *port = &proxy->ports[number];
	/* A GID that is read for a connection is read after its protection domain was made. */
	if (!port->gid_read)
		port->gid_cached = caching_nccl && !proxy->objects;
	port->gid_read = true;
	port->gid_index = index;
	memcpy(port->gid, gid, GID_BYTES);
}

bool caches_roce_gid(const struct proxy *proxy)
{
	for (int number = 1; number <= UINT8_MAX; number++)
		if (proxy->ports[number].gid_cached && proxy->ports[number].link != LINK_INFINIBAND)
			return true;
	return false;
}

/* All in one pass, because two devices may have exchanged their GIDs. */
static void replace_in(uintptr_t begin, uintptr_t end, struct changes *changes)
{
	for (uintptr_t at = (begin + GID_ALIGNMENT - 1) & -GID_ALIGNMENT; at + GID_BYTES <= end; at += GID_ALIGNMENT) {
		struct change *change = changes->all, *last = changes->all + changes->count;
		while (change < last && memcmp((void *)at, change->port->gid, GID_BYTES))
			change++;
		if (change == last)
			continue;
		memcpy((void *)at, change->gid, GID_BYTES);
		change->replaced = true;
	}
}

static int replace_if_nccl(struct dl_phdr_info *object, size_t size, void *changes)
{
	(void)size;
	const ElfW(Phdr) *first = object->dlpi_phdr, *last = first + object->dlpi_phnum;
	bool is_nccl = false;
	for (const ElfW(Phdr) *one = first; one < last; one++)
		is_nccl |= one->p_type == PT_LOAD &&
			   (uintptr_t)caching_nccl - object->dlpi_addr - one->p_vaddr < one->p_memsz;
	for (const ElfW(Phdr) *one = first; is_nccl && one < last; one++) {
		uintptr_t begin = object->dlpi_addr + one->p_vaddr;
		if (one->p_type == PT_LOAD && one->p_flags & PF_W)
			replace_in(begin, begin + one->p_memsz, changes);
	}
	return is_nccl;
}

/* An empty entry has no GUID, and its zeros would match anywhere. */
static bool is_empty(const uint8_t *gid)
{
	static const uint8_t zeros[GID_BYTES / 2];
	return !memcmp(gid + sizeof zeros, zeros, sizeof zeros);
}

static void find_changes(struct proxy *proxy, struct changes *changes)
{
	for (int number = 1; number <= UINT8_MAX && changes->count < MOST_CHANGES; number++) {
		struct port *port = &proxy->ports[number];
		struct change change = {.proxy = proxy, .port = port};
		if (port->gid_cached && !is_empty(port->gid) && current_gid(proxy, number, port->gid_index, change.gid) &&
		    !is_empty(change.gid) && memcmp(change.gid, port->gid, GID_BYTES))
			changes->all[changes->count++] = change;
	}
}

bool replace_cached_gids(struct proxy *proxies, char *why, size_t size)
{
	struct changes changes = {0};
	for (struct proxy *proxy = proxies; proxy; proxy = proxy->next)
		find_changes(proxy, &changes);
	if (changes.count)
		dl_iterate_phdr(replace_if_nccl, &changes);
	bool all = true;
	for (struct change *change = changes.all; change < changes.all + changes.count; change++) {
		if (change->replaced)
			memcpy(change->port->gid, change->gid, GID_BYTES);
		else
			snprintf(why, size,
				 "RDMA device %s has another address, and this NCCL keeps the old one. Restore on the "
				 "old node, or start the job without NCCL_NET and NCCL_NET_PLUGIN",
				 change->proxy->device.name);
		all &= change->replaced;
	}
	return all;
}
