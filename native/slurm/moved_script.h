/* Lets a batch script that was resumed on another node start steps there.
 *
 * Its shell still has the old node's name: in Slurm's variables, with which srun fails, and in its own, such as
 * MASTER_ADDR. A script is saved only in a job of one node, so one name and one address are all that has changed.
 * The resumed processes can go on using them, but a new step can't. So srun starts itself again with the new ones.
 */
#ifndef CW_MOVED_SCRIPT_H
#define CW_MOVED_SCRIPT_H

#include <limits.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/auxv.h>
#include <unistd.h>

/* The host name under which a batch script has started. Its steps don't get this variable. */
#define CW_HOST_VARIABLE "SLURM_CW_SNAPSHOT_HOST"

enum { CW_FULL_NAME, CW_SHORT_NAME, CW_NODE_NAME, CW_ADDRESS, CW_NAMES };

struct cw_host {
	char names[CW_NAMES][HOST_NAME_MAX + 1]; /* an unknown one is empty */
};

static struct cw_host cw_describe_host(const char *name, const char *node)
{
	struct cw_host host = { 0 };
	struct addrinfo *found, wanted = { .ai_family = AF_INET };
	size_t room = sizeof(*host.names);

	snprintf(host.names[CW_FULL_NAME], room, "%s", name);
	snprintf(host.names[CW_SHORT_NAME], room, "%.*s", (int)strcspn(name, "."), name);
	snprintf(host.names[CW_NODE_NAME], room, "%s", node ?: host.names[CW_SHORT_NAME]);
	if (!getaddrinfo(name, NULL, &wanted, &found)) {
		getnameinfo(found->ai_addr, found->ai_addrlen, host.names[CW_ADDRESS], room, NULL, 0, NI_NUMERICHOST);
		freeaddrinfo(found);
	}
	if (!strncmp(host.names[CW_ADDRESS], "127.", 4))
		*host.names[CW_ADDRESS] = '\0';
	return host;
}

/* Whether `name` stands at `at` as a host, as in `n1`, `--master=n1:80` or `tcp://n1`. In a path it names a file,
 * which has kept its name. */
static int cw_is_host_at(const char *text, const char *at, const char *name)
{
	size_t length = strlen(name);
	int follows_scheme = at - text >= 3 && !strncmp(at - 3, "://", 3);

	if (!length || strncmp(at, name, length))
		return 0;
	return (at == text || strchr("=,@ \t\n'\"", at[-1]) || follows_scheme) && strchr(":,; \t\n'\"", at[length]);
}

/* Return a copy of `text` that names the new host. Its first `kept` bytes stay. */
static char *cw_with_new_host(char *text, size_t kept, const struct cw_host *old, const struct cw_host *new)
{
	char *copy;
	size_t size;
	FILE *out = open_memstream(&copy, &size);

	if (!out)
		return text;
	fwrite(text, 1, kept, out);
	for (const char *at = text + kept; *at;) {
		int kind = 0;
		while (kind < CW_NAMES && !(*new->names[kind] && cw_is_host_at(text, at, old->names[kind])))
			kind++;
		kind < CW_NAMES ? fputs(new->names[kind], out) : fputc(*at, out);
		at += kind < CW_NAMES ? strlen(old->names[kind]) : 1;
	}
	return fclose(out) ? text : copy;
}

/* Return this process's arguments, or NULL. */
static char **cw_own_arguments(void)
{
	FILE *file = fopen("/proc/self/cmdline", "re");
	char **words = NULL, *word = NULL;
	size_t count = 0, room = 0;

	while (file && getdelim(&word, &room, '\0', file) > 0 && (words = realloc(words, (count + 2) * sizeof(*words)))) {
		words[count++] = word;
		words[count] = word = NULL;
	}
	if (file)
		fclose(file);
	return words;
}

/* Call this in srun before it reads its options. It returns unless the script has moved. */
static void cw_follow_moved_script(void)
{
	char here[HOST_NAME_MAX + 1] = "", **words;
	const char *first_host = getenv(CW_HOST_VARIABLE);
	/* A launcher may have passed the variable on to another node of a larger job. */
	int has_one_node = !strcmp(getenv("SLURM_JOB_NUM_NODES") ?: "1", "1");

	unsetenv(CW_HOST_VARIABLE);
	if (!first_host || !has_one_node || gethostname(here, HOST_NAME_MAX) || !strcmp(here, first_host))
		return;
	struct cw_host old = cw_describe_host(first_host, getenv("SLURMD_NODENAME")), new = cw_describe_host(here, NULL);
	/* srun then asks the controller. Slurm's name of this node may not be its host name. */
	unsetenv("SLURM_JOB_NODELIST");
	unsetenv("SLURM_NODELIST");
	for (char **entry = environ; *entry; entry++)
		*entry = cw_with_new_host(*entry, strcspn(*entry, "="), &old, &new);
	if (!(words = cw_own_arguments()))
		return;
	for (char **word = words + 1; *word; word++)
		*word = cw_with_new_host(*word, 0, &old, &new);
	execv((const char *)getauxval(AT_EXECFN), words);
}

#endif
