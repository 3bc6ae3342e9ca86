/* Preloaded into criu: all commands about its table of locked connections share one context of libnftables,
 * which stays open until criu exits.
 *
 * criu makes a context, and with it a netlink socket, for every command: two for each connection
 * (criu/netfilter.c). It also keeps a descriptor of each connection, so these sockets get ever higher numbers,
 * and libnftables calls select(2) on them, which aborts at 1024. The first context is older than all of those.
 * And closing the socket after the table was deleted would wait, in the pause, for an RCU grace period (20 ms
 * seen; net/netfilter/nf_tables_api.c, nft_rcv_nl_event).
 */
#define _GNU_SOURCE
#include "../base/env.h"
#include "../base/interpose.h"

#include <stdint.h>
#include <string.h>

/* libnftables(3) */
struct nft_ctx;
struct nft_ctx *nft_ctx_new(uint32_t flags);
void nft_ctx_free(struct nft_ctx *context);
int nft_run_cmd_from_buffer(struct nft_ctx *context, const char *command);

/* Not "inet CRIU": criu probes the kernel with that table, in another network namespace. */
static const char CREATE[] = "create table inet CRIU-";

static struct nft_ctx *kept;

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
	if (cw_active() && !strncmp(command, CREATE, sizeof(CREATE) - 1))
		kept = context;
	return NEXT(nft_run_cmd_from_buffer)(context, command);
}
