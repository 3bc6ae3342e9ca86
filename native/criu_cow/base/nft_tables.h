/* nftables over netlink: filling and deleting the table with which criu locks connections. */
#ifndef CW_NFT_TABLES_H
#define CW_NFT_TABLES_H

#include <stdint.h>

struct cw_connection {
	int family; /* AF_INET or AF_INET6 */
	struct {
		unsigned char address[16];
		uint16_t port; /* in host byte order */
	} end[2];
};

/* Returns a netlink socket for the network namespace of this process, or a negative errno. */
int cw_table_socket(void);

/* Add both directions of a connection to the set conns4 or conns6 of table `inet NAME`, in one transaction.
 * Returns 0 once the kernel has committed it, or a negative errno. */
int cw_table_add_connection(int fd, const char *name, const struct cw_connection *connection);

/* Delete table `inet NAME` in the network namespace of this process. Returns 0, -ENOENT when there
 * is none, or another negative errno. */
int cw_table_delete(const char *name);

#endif
