/* Sources: sock_diag(7) and linux/netfilter/nf_tables.h. */
#define _GNU_SOURCE
#include "connections.h"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <linux/inet_diag.h>
#include <linux/netfilter.h>
#include <linux/netfilter/nf_tables.h>
#include <linux/netfilter/nfnetlink.h>
#include <linux/netlink.h>
#include <linux/sock_diag.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

union message {
	struct nlmsghdr head;
	char bytes[8192];
};

enum action { COUNT, DESTROY };

struct socket_search {
	const char *table;
	unsigned states;
	enum action action;
	int list, diag, filter; /* netlink sockets */
};

/* Append an attribute. A nested one has no data: it contains the `size` bytes that are appended next. */
static void append(union message *message, int type, const void *data, size_t size)
{
	struct nlattr *attr = (struct nlattr *)(message->bytes + message->head.nlmsg_len);

	attr->nla_type = (unsigned short)(data ? type : type | NLA_F_NESTED);
	attr->nla_len = (unsigned short)(NLA_HDRLEN + size);
	if (data)
		memcpy(attr + 1, data, size);
	message->head.nlmsg_len += data ? NLA_ALIGN(attr->nla_len) : NLA_HDRLEN;
}

static int is_listed(const struct socket_search *search, const struct inet_diag_msg *sock)
{
	const struct inet_diag_sockid *id = &sock->id;
	int mapped = sock->idiag_family == AF_INET6 && !id->idiag_dst[0] && !id->idiag_dst[1] &&
		     id->idiag_dst[2] == htonl(0xffff);
	size_t width = sock->idiag_family == AF_INET || mapped ? 4 : 16, size = 2 * (width + 4);
	char key[40] = { 0 }; /* each part is padded to four bytes */
	union message message = { .bytes = { 0 } };

	memcpy(key, id->idiag_src + 3 * mapped, width);
	memcpy(key + width, &id->idiag_sport, 2);
	memcpy(key + width + 4, id->idiag_dst + 3 * mapped, width);
	memcpy(key + 2 * width + 4, &id->idiag_dport, 2);
	message.head.nlmsg_len = NLMSG_LENGTH(sizeof(struct nfgenmsg));
	message.head.nlmsg_type = NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_GETSETELEM;
	message.head.nlmsg_flags = NLM_F_REQUEST;
	memcpy(message.bytes + NLMSG_HDRLEN, &(struct nfgenmsg){ .nfgen_family = NFPROTO_INET }, sizeof(struct nfgenmsg));
	append(&message, NFTA_SET_ELEM_LIST_TABLE, search->table, strnlen(search->table, NFT_TABLE_MAXNAMELEN) + 1);
	append(&message, NFTA_SET_ELEM_LIST_SET, width == 4 ? "conns4" : "conns6", sizeof("conns4"));
	append(&message, NFTA_SET_ELEM_LIST_ELEMENTS, NULL, size + 3 * NLA_HDRLEN);
	append(&message, NFTA_LIST_ELEM, NULL, size + 2 * NLA_HDRLEN);
	append(&message, NFTA_SET_ELEM_KEY, NULL, size + NLA_HDRLEN);
	append(&message, NFTA_DATA_VALUE, key, size);
	/* The kernel answers inside send(), with the element or an error. */
	return send(search->filter, &message, message.head.nlmsg_len, 0) > 0 &&
	       recv(search->filter, &message, sizeof(message), MSG_DONTWAIT) > 0 && message.head.nlmsg_type != NLMSG_ERROR;
}

static int request(int fd, unsigned short type, unsigned short flags, struct inet_diag_req_v2 body)
{
	struct {
		struct nlmsghdr head;
		struct inet_diag_req_v2 body;
	} message = { { .nlmsg_len = sizeof(message), .nlmsg_type = type, .nlmsg_flags = NLM_F_REQUEST | flags }, body };

	return send(fd, &message, sizeof(message), 0) < 0 ? -1 : 0;
}

static int search_family(const struct socket_search *search, unsigned char family)
{
	struct inet_diag_req_v2 wanted = { .sdiag_family = family, .sdiag_protocol = IPPROTO_TCP, .idiag_states = search->states };
	union message answer;
	int found = 0;

	if (request(search->list, SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, wanted))
		return 0;
	for (ssize_t left; (left = recv(search->list, &answer, sizeof(answer), 0)) > 0;)
		for (struct nlmsghdr *head = &answer.head; NLMSG_OK(head, left); head = NLMSG_NEXT(head, left)) {
			const struct inet_diag_msg *sock = NLMSG_DATA(head);
			if (head->nlmsg_type != SOCK_DIAG_BY_FAMILY)
				return found;
			if (!is_listed(search, sock))
				continue;
			found++;
			wanted.id = sock->id;
			if (search->action != COUNT)
				request(search->diag, SOCK_DESTROY, 0, wanted);
		}
	return found;
}

static int search_all(const char *table, unsigned states, enum action action)
{
	struct socket_search search = {
		.table = table,
		.states = states,
		.action = action,
		.list = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, NETLINK_SOCK_DIAG),
		.diag = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, NETLINK_SOCK_DIAG),
		.filter = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, NETLINK_NETFILTER),
	};
	int found = search_family(&search, AF_INET) + search_family(&search, AF_INET6);

	close(search.list);
	close(search.diag);
	close(search.filter);
	return found;
}

void cw_connections_end(const char *table)
{
	/* A listing may skip sockets when others vanish under it. */
	for (int round = 0; round < 8 && search_all(table, 0xfff & ~(1u << TCP_LISTEN | 1u << TCP_CLOSE), DESTROY); round++)
		;
}

enum { CLOSING = 1u << TCP_FIN_WAIT1 | 1u << TCP_CLOSING | 1u << TCP_LAST_ACK };

int cw_connections_closing(const char *table)
{
	return search_all(table, CLOSING, COUNT);
}
