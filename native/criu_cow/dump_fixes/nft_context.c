/* Preloaded into criu: makes its table of locked connections fast, and usable for thousands of them.
 *
 * criu locks a connection with two commands, one for each direction, and then puts it into repair mode
 * (criu/netfilter.c, criu/sk-tcp.c). libnftables reads the ruleset anew for each command, which would be most of
 * a socket's share of the pause. So we send both directions as one netlink transaction at the first command,
 * and return when the kernel has committed it.
 *
 * criu builds the table with eleven commands, 3.5 ms of every pause. They drop no packet while the sets are empty.
 * So we postpone them until the first other command, and run them as one. A job without connections gets no table.
 *
 * The commands that create and delete the table share one context of libnftables. criu would make a new one,
 * with a new netlink socket, for each. It keeps a descriptor of each connection, so the last socket would get a
 * high number, and libnftables calls select(2) on it, which aborts at 1024.
 *
 * The context and our socket stay open until criu exits. Closing either after a change would wait, in the pause,
 * for an RCU grace period (20 ms seen; net/netfilter/nf_tables_api.c, nft_rcv_nl_event).
 *
 * If the kernel refuses a transaction, the take fails with the kernel's reason, and that connection never enters
 * repair mode. The table's name, rules and sets are criu's own, so the guard cleans up as it would after a plain
 * criu. Commands that we don't know go to libnftables. Unlocking deletes the table.
 */
#define _GNU_SOURCE
#include "../base/env.h"
#include "../base/interpose.h"
#include "../base/nft_tables.h"

#include <arpa/inet.h>
#include <fnmatch.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

/* libnftables(3) */
struct nft_ctx;
struct nft_ctx *nft_ctx_new(uint32_t flags);
void nft_ctx_free(struct nft_ctx *context);
int nft_run_cmd_from_buffer(struct nft_ctx *context, const char *command);

/* Not "inet CRIU": criu probes the kernel with that table, in another network namespace. */
static const char CREATE[] = "create table inet CRIU-";
static const char DELETE[] = "delete table inet CRIU-";

/* The commands that change nothing for any packet until a connection is locked, as patterns of fnmatch(3). */
static const char *const SETUP[] = {
	"add chain inet CRIU-* { type filter hook *put priority 0; }",
	"add rule inet CRIU-* accept",
	"add rule inet CRIU-* @conns[46] drop",
	"add set inet CRIU-* conns[46] { type *_service; }",
};

enum { LOG_ERROR = 1 };

static struct nft_ctx *kept;
static int link_fd; /* with `kept`: our netlink socket, or a negative errno */
static char postponed[2048]; /* commands, one a line */

struct lock_command {
	char table[32];
	struct cw_connection connection;
};

/* Returns whether the text is criu's command that locks one direction of a connection. */
static int parse_lock(const char *text, struct lock_command *lock)
{
	struct cw_connection *connection = &lock->connection;
	char version[2], address[2][INET6_ADDRSTRLEN];
	unsigned port[2];
	int used = 0;

	memset(lock, 0, sizeof(*lock));
	sscanf(text, "add element inet %31s conns%1[46] { %45s . %5u . %45s . %5u }%n", lock->table, version, address[0],
	       &port[0], address[1], &port[1], &used);
	if (!used || text[used])
		return 0;
	connection->family = *version == '4' ? AF_INET : AF_INET6;
	for (int end = 0; end < 2; end++) {
		if (port[end] > UINT16_MAX || inet_pton(connection->family, address[end], connection->end[end].address) != 1)
			return 0;
		connection->end[end].port = (uint16_t)port[end];
	}
	return 1;
}

/* Returns 0 or a negative errno. */
static int lock_connection(const struct lock_command *lock)
{
	static struct lock_command reverse; /* of the last command that we sent */
	int is_done = !memcmp(lock, &reverse, sizeof(reverse));

	memset(&reverse, 0, sizeof(reverse));
	if (is_done)
		return 0;
	int err = link_fd < 0 ? link_fd : cw_table_add_connection(link_fd, lock->table, &lock->connection);
	if (!err) {
		reverse = *lock;
		reverse.connection.end[0] = lock->connection.end[1];
		reverse.connection.end[1] = lock->connection.end[0];
	}
	return err;
}

static int is_setup(const char *command)
{
	for (size_t i = 0; i < sizeof(SETUP) / sizeof(*SETUP); i++)
		if (!fnmatch(SETUP[i], command, 0))
			return 1;
	return 0;
}

/* Returns whether there was room. */
static int postpone(const char *command)
{
	if (strlen(postponed) + strlen(command) + sizeof("\n") > sizeof(postponed))
		return 0;
	strcat(strcat(postponed, command), "\n");
	return 1;
}

/* In the form of criu's own errors, which become the evidence of the take's (snapshot/criu/session.py). */
static void log_error(const char *command, const char *why)
{
	void (*print)(unsigned level, const char *format, ...);

	*(void **)&print = dlsym(RTLD_DEFAULT, "print_on_level");
	if (print)
		print(LOG_ERROR, "Error (cw_cow): nftables: %s: %s\n", command, why);
}

EXPORTED struct nft_ctx *nft_ctx_new(uint32_t flags)
{
	return kept ? kept : NEXT(nft_ctx_new)(flags);
}

EXPORTED void nft_ctx_free(struct nft_ctx *context)
{
	if (context != kept)
		NEXT(nft_ctx_free)(context);
}

EXPORTED int nft_run_cmd_from_buffer(struct nft_ctx *context, const char *command)
{
	struct lock_command lock;

	if (!kept && cw_active() && !strncmp(command, CREATE, sizeof(CREATE) - 1) && postpone(command)) {
		kept = context;
		link_fd = cw_table_socket(); /* now, so that it is in the context's network namespace */
		return 0;
	}
	if (*postponed) {
		if (is_setup(command) && postpone(command))
			return 0;
		int deletes = !strncmp(command, DELETE, sizeof(DELETE) - 1);
		int failed = !deletes && NEXT(nft_run_cmd_from_buffer)(context, postponed);
		*postponed = 0;
		if (failed)
			log_error(command, "the table could not be created");
		if (failed || deletes)
			return -failed;
	}
	if (!kept || !parse_lock(command, &lock))
		return NEXT(nft_run_cmd_from_buffer)(context, command);
	int err = lock_connection(&lock);
	if (err)
		log_error(command, strerror(-err));
	return err ? -1 : 0;
}
