#define _GNU_SOURCE
#include "nft_tables.h"

#include <arpa/inet.h>
#include <errno.h>
#include <netinet/in.h>
#include <linux/netfilter.h>
#include <linux/netfilter/nf_tables.h>
#include <linux/netfilter/nfnetlink.h>
#include <linux/netlink.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

/* A transaction of one request. It has room for the longest name and two IPv6 keys. */
struct batch {
	_Alignas(struct nlmsghdr) char bytes[1024];
	size_t used;
	struct nlmsghdr *last;
};

static void put_message(struct batch *batch, int type, int flags, int family, int resource)
{
	struct nlmsghdr *head = (struct nlmsghdr *)(batch->bytes + batch->used);
	struct nfgenmsg *generic = NLMSG_DATA(head);

	head->nlmsg_len = NLMSG_LENGTH(sizeof(*generic));
	head->nlmsg_type = (unsigned short)type;
	head->nlmsg_flags = (unsigned short)(NLM_F_REQUEST | flags);
	generic->nfgen_family = (unsigned char)family;
	generic->version = NFNETLINK_V0;
	generic->res_id = htons((unsigned short)resource);
	batch->last = head;
	batch->used += head->nlmsg_len;
}

/* Append an attribute to the last message. A nested one has no data: it contains the next `size` bytes. */
static void put_attribute(struct batch *batch, int type, const void *data, size_t size)
{
	struct nlattr *attr = (struct nlattr *)(batch->bytes + batch->used);
	unsigned added = NLA_HDRLEN + (data ? NLA_ALIGN((unsigned)size) : 0);

	attr->nla_type = (unsigned short)(data ? type : type | NLA_F_NESTED);
	attr->nla_len = (unsigned short)(NLA_HDRLEN + size);
	if (data)
		memcpy(attr + 1, data, size);
	batch->last->nlmsg_len += added;
	batch->used += added;
}

static void begin(struct batch *batch, int request, int flags)
{
	memset(batch, 0, sizeof(*batch));
	put_message(batch, NFNL_MSG_BATCH_BEGIN, 0, AF_UNSPEC, NFNL_SUBSYS_NFTABLES);
	put_message(batch, NFNL_SUBSYS_NFTABLES << 8 | request, NLM_F_ACK | flags, NFPROTO_INET, 0);
}

/* The kernel runs a batch and answers inside send(). If the commit fails, it sends that error and also
 * acknowledges the request (net/netfilter/nfnetlink.c, nfnetlink_rcv_batch). So we read every answer. */
static int commit(int fd, struct batch *batch)
{
	struct {
		struct nlmsghdr head;
		struct nlmsgerr body;
	} answer;
	int acknowledged = 0, err = 0;

	put_message(batch, NFNL_MSG_BATCH_END, 0, AF_UNSPEC, NFNL_SUBSYS_NFTABLES);
	if (send(fd, batch->bytes, batch->used, 0) < 0)
		return -errno;
	for (ssize_t n; (n = recv(fd, &answer, sizeof(answer), MSG_DONTWAIT)) >= 0;) {
		if (n != sizeof(answer) || answer.head.nlmsg_type != NLMSG_ERROR)
			return -EPROTO;
		acknowledged = 1;
		err = err ? err : answer.body.error;
	}
	if (err)
		return err;
	if (errno != EAGAIN)
		return -errno;
	return acknowledged ? 0 : -EPROTO;
}

int cw_table_socket(void)
{
	int fd = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, NETLINK_NETFILTER);

	return fd < 0 ? -errno : fd;
}

int cw_table_add_connection(int fd, const char *name, const struct cw_connection *connection)
{
	/* A key is address . port . address . port, each padded to four bytes. */
	size_t width = connection->family == AF_INET ? 4 : 16, half = width + 4, size = 2 * half;
	struct batch batch;

	if (strlen(name) >= NFT_TABLE_MAXNAMELEN)
		return -EINVAL;
	begin(&batch, NFT_MSG_NEWSETELEM, NLM_F_CREATE);
	put_attribute(&batch, NFTA_SET_ELEM_LIST_TABLE, name, strlen(name) + 1);
	put_attribute(&batch, NFTA_SET_ELEM_LIST_SET, width == 4 ? "conns4" : "conns6", sizeof("conns4"));
	put_attribute(&batch, NFTA_SET_ELEM_LIST_ELEMENTS, NULL, 2 * (size + 3 * NLA_HDRLEN));
	for (size_t direction = 0; direction < 2; direction++) {
		char key[40] = { 0 };

		for (size_t end = 0; end < 2; end++) {
			char *at = key + (end ^ direction) * half;
			uint16_t port = htons(connection->end[end].port);

			memcpy(at, connection->end[end].address, width);
			memcpy(at + width, &port, sizeof(port));
		}
		put_attribute(&batch, NFTA_LIST_ELEM, NULL, size + 2 * NLA_HDRLEN);
		put_attribute(&batch, NFTA_SET_ELEM_KEY, NULL, size + NLA_HDRLEN);
		put_attribute(&batch, NFTA_DATA_VALUE, key, size);
	}
	return commit(fd, &batch);
}

int cw_table_delete(const char *name)
{
	struct batch batch;

	if (strlen(name) >= NFT_TABLE_MAXNAMELEN)
		return -EINVAL;
	int fd = cw_table_socket();
	if (fd < 0)
		return fd;
	begin(&batch, NFT_MSG_DELTABLE, 0);
	put_attribute(&batch, NFTA_TABLE_NAME, name, strlen(name) + 1);
	int err = commit(fd, &batch);
	close(fd);
	return err;
}
