/* Runs nft commands as criu does, in a new network namespace, and prints "ok" or "failed" after each.
 *
 * usage: lock_driver run COMMAND...     the command "powerless" gives up root
 *        lock_driver parse COMMAND...   only prints whether each would be sent by netlink
 */
#include "dump_fixes/nft_context.c"

#include <sched.h>
#include <stdarg.h>
#include <unistd.h>

void print_on_level(unsigned level, const char *format, ...)
{
	va_list ap;

	(void)level;
	va_start(ap, format);
	vprintf(format, ap);
	va_end(ap);
}

int main(int argc, char **argv)
{
	int parses = argc > 1 && !strcmp(argv[1], "parse");

	if (!parses && unshare(CLONE_NEWNET))
		return 2;
	for (int i = 2; i < argc; i++) {
		struct lock_command lock;
		int failed;

		if (parses) {
			failed = !parse_lock(argv[i], &lock);
		} else if (!strcmp(argv[i], "powerless")) {
			failed = setuid(65534);
		} else {
			struct nft_ctx *context = nft_ctx_new(0);
			failed = nft_run_cmd_from_buffer(context, argv[i]);
			nft_ctx_free(context);
		}
		puts(failed ? "failed" : "ok");
	}
	return 0;
}
