/* Translates InfiniBand port addresses after a restore or migration to another node.
 *
 * NCCL reads a port's LID once, but its GID for every connection, and sends both to the peer
 * (transport/net_ib/connect.cc). So a changed LID travels in two unused bytes of the GID. We claim that every
 * InfiniBand port needs a global route header; then the peer's NCCL passes that GID to ibv_modify_qp, where we
 * undo both. For releases that read the GID only once too, see cached_gids.c. */
#include <errno.h>
#include <string.h>

#include "verbs.h"

/* Offsets of 16-bit fields in a GID. NCCL routes by the last two. */
enum { SPARE = 2, ROUTER_LID = 4, SUBNET = 6 };

static uint16_t field(const uint8_t *gid, int offset)
{
	return gid[offset] << 8 | gid[offset + 1];
}

static void set_spare(uint8_t *gid, uint16_t value)
{
	gid[SPARE] = value >> 8;
	gid[SPARE + 1] = value & 0xff;
}

/* Link-local and site-local prefixes (fe80, fec0) go on with zeros. */
static bool has_room(const uint8_t *gid)
{
	return gid[0] == 0xfe && !field(gid, SPARE);
}

static int read_port(struct context *context, uint8_t number, struct port_attr *attr, size_t size)
{
	const struct extension *extension = (struct extension *)context - 1;
	memset(attr, 0, size);
	if (context->kind == EXTENDED && extension->size >= sizeof *extension + sizeof *context &&
	    extension->query_port)
		return extension->query_port(context, number, attr, size);
	return real.ibv_query_port(context, number, attr);
}

static bool on_infiniband(const struct proxy *proxy, uint8_t number)
{
	return proxy && proxy->ports[number].link == LINK_INFINIBAND;
}

int query_port_sized(struct context *context, uint8_t number, struct port_attr *attr, size_t size)
{
	USING(use, context);
	int error = use.real ? read_port(use.real, number, attr, size) : ENODEV;
	if (error || !use.proxy)
		return error;
	if (attr->state == PORT_ACTIVE && !use.proxy->ports[number].known)
		use.proxy->ports[number] = (struct port){.known = true, attr->link, attr->lid, attr->mtu};
	if (on_infiniband(use.proxy, number))
		attr->flags |= PORT_NEEDS_GRH;
	return 0;
}

static int read_gid(struct use use, uint8_t number, int index, uint8_t *gid)
{
	int error = use.real ? real.ibv_query_gid(use.real, number, index, gid) : -1;
	if (error || !on_infiniband(use.proxy, number) || !has_room(gid))
		return error;
	struct port_attr now;
	if (read_port(use.real, number, &now, sizeof now))
		return -1;
	if (now.lid != use.proxy->ports[number].lid)
		set_spare(gid, now.lid);
	return 0;
}

int query_gid(struct context *context, uint8_t number, int index, uint8_t *gid)
{
	USING(use, context);
	int error = read_gid(use, number, index, gid);
	if (!error && use.proxy)
		note_gid(use.proxy, number, index, gid);
	return error;
}

bool current_gid(struct proxy *proxy, uint8_t number, int index, uint8_t *gid)
{
	USING(use, &proxy->shown);
	struct port_attr now;
	return use.real && !read_port(use.real, number, &now, sizeof now) && now.state == PORT_ACTIVE &&
	       !read_gid(use, number, index, gid);
}

static int correct(struct context *context, struct address *peer)
{
	struct port_attr port;
	uint8_t own[16];
	if (read_port(context, peer->port, &port, sizeof port) ||
	    real.ibv_query_gid(context, peer->port, peer->own_gid_index, own))
		return EIO;
	bool routed = field(own, SUBNET) != field(peer->gid, SUBNET);
	if (has_room(own) && peer->gid[0] == own[0] && field(peer->gid, SPARE)) {
		if (!routed || !field(peer->gid, ROUTER_LID))
			peer->lid = field(peer->gid, SPARE);
		set_spare(peer->gid, 0);
	}
	if (!routed && !(port.flags & PORT_NEEDS_GRH)) {
		memset(peer, 0, offsetof(struct address, lid));
		peer->global = 0;
	}
	return 0;
}

int modify_qp(struct object *qp, struct qp_attr *attr, int mask)
{
	if (!(mask & QP_SETS_ADDRESS) || !attr->peer.global || !on_infiniband(proxy_of(qp->context), attr->peer.port))
		return real.ibv_modify_qp(qp, attr, mask);
	/* In place, because the structure's size depends on the caller's version. */
	struct address given = attr->peer;
	int error = correct(qp->context, &attr->peer);
	if (!error)
		error = real.ibv_modify_qp(qp, attr, mask);
	attr->peer = given;
	return error;
}

const char *port_misfit(const struct proxy *proxy, uint8_t number, bool moved)
{
	const struct port *was = &proxy->ports[number];
	struct port_attr now;
	uint8_t gid[16];
	/* A take must not end a job over a port that it may not even use. */
	if (!was->known || !moved)
		return NULL;
	if (read_port(proxy->real, number, &now, sizeof now) || now.state != PORT_ACTIVE)
		return "is not active";
	if (now.link != was->link)
		return "has another link layer than at the job's start";
	if (now.mtu < was->mtu)
		return "has a smaller MTU than at the job's start";
	if (now.link == LINK_INFINIBAND && now.lid != was->lid &&
	    (real.ibv_query_gid(proxy->real, number, 0, gid) || !has_room(gid)))
		return "has another LID, which needs a subnet prefix that starts with fe80:0000 or fec0:0000";
	return NULL;
}
