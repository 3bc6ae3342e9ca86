/* cw-routes: holds the nftables tables that translate one tree's migrated connections, until the tree ends.
 *
 *   cw-routes TABLE FOLDER LISTENER INIT STARTER
 *
 * The last three are descriptors: a listening unix stream socket, and pidfds of the tree's cw-init and of the
 * process that starts us. A client sends nft(8) commands and a NUL, and reads "ok" or nft's message. Empty
 * commands make us exit. A table with `flags owner` belongs to our netlink socket: nobody else can flush it,
 * and it vanishes with us. We delete its plain twin, TABLE, ourselves (docs/internals/routes.md).
 *
 * Later releases talk to a running cw-routes, so this protocol must not change.
 */
#define _GNU_SOURCE
#include "../base/connections.h"
#include "../base/nft_tables.h"

#include <dlfcn.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/socket.h>
#include <unistd.h>

/* How long the sockets of a tree that has ended may take to deliver their last bytes. */
enum { LINGER_MS = 10000, POLL_MS = 100 };
enum { LISTENER, INIT, STARTER, WATCHED };

/* libnftables(3), which comes with the nft program; its headers don't. */
static struct {
	void *context;
	int (*run)(void *context, const char *commands);
	const char *(*error)(void *context);
} nft;

static void load_library(void)
{
	void *library = dlopen("libnftables.so.1", RTLD_LAZY);

	if (!library)
		return;
	void *(*create)(unsigned) = dlsym(library, "nft_ctx_new");
	int (*buffer_errors)(void *) = dlsym(library, "nft_ctx_buffer_error");
	nft.run = dlsym(library, "nft_run_cmd_from_buffer");
	nft.error = dlsym(library, "nft_ctx_get_error_buffer");
	if (create && buffer_errors && nft.run && nft.error && (nft.context = create(0)))
		buffer_errors(nft.context);
}

static const char *apply(const char *commands)
{
	if (!nft.context)
		return "libnftables.so.1 is missing";
	return nft.run(nft.context, commands) ? nft.error(nft.context) : "ok";
}

/* Serve one client. Returns whether it has dismissed us. */
static int serve(int listener)
{
	int fd = accept(listener, NULL, NULL);
	FILE *client = fd < 0 ? NULL : fdopen(fd, "r");
	char *commands = NULL;
	size_t room = 0;

	if (!client)
		return 0;
	setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &(struct timeval){ .tv_sec = 10 }, sizeof(struct timeval));
	ssize_t size = getdelim(&commands, &room, 0, client);
	int whole = size > 0 && !commands[size - 1]; /* else the client died */
	if (whole) {
		const char *answer = size == 1 ? "ok" : apply(commands);
		send(fd, answer, strlen(answer), MSG_NOSIGNAL);
	}
	free(commands);
	fclose(client);
	return whole && size == 1;
}

/* Whether the migration that started us has ended without giving us anything to hold. */
static int unused(int folder)
{
	if (flock(folder, LOCK_EX | LOCK_NB))
		return 0;
	if (faccessat(folder, "record", F_OK, 0))
		return 1;
	flock(folder, LOCK_UN);
	return 0;
}

/* Returns whether we must clean up; a client that dismisses us does that itself. */
static int hold(const char *table, int folder, struct pollfd *watched)
{
	char owned[256];

	snprintf(owned, sizeof(owned), "%s-held", table);
	for (int left = LINGER_MS; left > 0;) {
		if (poll(watched, WATCHED, watched[INIT].fd < 0 ? POLL_MS : -1) < 0)
			continue;
		if (watched[LISTENER].revents && serve(watched[LISTENER].fd))
			return 0;
		if (watched[STARTER].revents) {
			watched[STARTER].fd = -1;
			if (unused(folder))
				break;
		}
		if (watched[INIT].revents)
			watched[INIT].fd = -1;
		if (watched[INIT].fd < 0)
			left = cw_connections_closing(table) || cw_connections_closing(owned) ? left - POLL_MS : 0;
	}
	return 1;
}

int main(int argc, char **argv)
{
	struct pollfd watched[WATCHED];

	if (argc != 3 + WATCHED) {
		fprintf(stderr, "usage: cw-routes TABLE FOLDER LISTENER INIT STARTER\n");
		return 2;
	}
	for (int i = 0; i < WATCHED; i++)
		watched[i] = (struct pollfd){ .fd = atoi(argv[3 + i]), .events = POLLIN };
	/* A job that handles SIGTERM needs its connections until it has ended. */
	for (const int *s = (int[]){ SIGHUP, SIGINT, SIGTERM, 0 }; *s; s++)
		signal(*s, SIG_IGN);
	int folder = open(argv[2], O_RDONLY | O_DIRECTORY);
	if (folder < 0 || daemon(0, 0)) {
		perror("cw-routes");
		return 2;
	}
	load_library();
	if (!hold(argv[1], folder, watched))
		return 0;
	cw_table_delete(argv[1]);
	if (nft.context) { /* now, not at exit: without the folder nobody knows of it */
		char command[256];
		snprintf(command, sizeof(command), "delete table inet %s-held", argv[1]);
		apply(command);
	}
	for (const char **name = (const char *[]){ "record", "record.new", "socket", NULL }; *name; name++)
		unlinkat(folder, *name, 0);
	rmdir(argv[2]);
	return 0;
}
