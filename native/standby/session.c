/* libcwsession.so: adds this pod's variables wherever a daemon makes up the environment of a rank.
 *
 * sshd drops all variables. An MPI's daemon sets those of the launcher's pod, whose NCCL_HOSTID would make all
 * pods seem one host, and whose LD_PRELOAD or PYTHONPATH would replace ours. Other programs' calls are not changed.
 */
#define _GNU_SOURCE
#include "session.h"

#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define EXPORT	   __attribute__((visibility("default")))
#define COUNT(all) (sizeof(all) / sizeof(*(all)))
#define OUR_FOLDER "/.cw-snapshot/"

/* Of OpenSSH, Open MPI, MPICH and Intel MPI. */
static const char *const daemons[] = { "sshd", "sshd-session", "orted", "prted", "hydra_pmi_proxy", "pmi_proxy" };
/* Their values are lists between colons. */
static const char *const lists[] = { "LD_PRELOAD=", "PYTHONPATH=", "GLIBC_TUNABLES=" };

static char *assignments; /* NULL in other programs */
static __typeof__(execve) *next_execve;
static __typeof__(execvp) *next_execvp;

static int begins_with(const char *text, const char *start)
{
	return !strncmp(text, start, strlen(start));
}

/* Early: the daemons change their name and their environment, and dlsym is not safe after a fork. */
__attribute__((constructor)) static void begin(void)
{
	const char *value = getenv(CW_SESSION_VARIABLE);

	next_execve = dlsym(RTLD_NEXT, "execve");
	next_execvp = dlsym(RTLD_NEXT, "execvp");
	for (size_t i = 0; value && i < COUNT(daemons); i++)
		if (!strcmp(program_invocation_short_name, daemons[i]))
			assignments = strdup(value);
}

/* Return our assignment of a list, with those entries of theirs that are not ours. */
static char *joined(const char *ours, const char *theirs, size_t name_size)
{
	char *list = malloc(strlen(ours) + strlen(theirs) + 1), *rest = strdupa(theirs + name_size);

	if (!list)
		return (char *)theirs;
	/* AddressSanitizer ends a program in which it is not the first library. */
	int are_ours_last = begins_with(ours, "LD_PRELOAD=") && strstr(theirs, "asan");
	char *end = are_ours_last ? mempcpy(list, ours, name_size) : stpcpy(stpcpy(list, ours), ":");
	for (char *entry; (entry = strsep(&rest, begins_with(ours, "LD_PRELOAD=") ? ": " : ":"));)
		if (*entry && !begins_with(entry, OUR_FOLDER) && strcmp(entry, ours + name_size))
			end = stpcpy(stpcpy(end, entry), ":");
	if (are_ours_last)
		strcpy(end, ours + name_size);
	else
		end[-1] = '\0';
	return list;
}

/* The array has room for one more, and then NULL. */
static void add(char **variables, char *ours)
{
	size_t name_size = strcspn(ours, "=") + 1;

	while (*variables && strncmp(*variables, ours, name_size))
		variables++;
	if (!*variables || begins_with(ours, "CWSNAP_")) {
		*variables = ours;
		return;
	}
	for (size_t i = 0; i < COUNT(lists); i++)
		if (begins_with(ours, lists[i]))
			*variables = joined(ours, *variables, name_size);
}

/* Nothing is freed: a daemon executes programs only in a child. */
static char **with_ours(char *const *given)
{
	size_t count = 0;
	char *rest = strdup(assignments), *whole;

	while (given && given[count])
		count++;
	char **variables = calloc(count + strlen(assignments) + 2, sizeof(char *));
	if (!variables || !rest || asprintf(&whole, CW_SESSION_VARIABLE "=%s", assignments) < 0)
		return (char **)given;
	for (size_t i = 0; i < count; i++)
		variables[i] = given[i];
	add(variables, whole);
	for (char *ours; (ours = strsep(&rest, ";"));)
		if (strchr(ours, '='))
			add(variables, ours);
	return variables;
}

/* Another library's constructor may call these before ours has run. */
EXPORT int execve(const char *path, char *const argv[], char *const envp[])
{
	if (!next_execve)
		begin();
	return next_execve(path, argv, assignments ? with_ours(envp) : envp);
}

EXPORT int execvp(const char *file, char *const argv[])
{
	if (!next_execvp)
		begin();
	if (assignments)
		environ = with_ours(environ);
	return next_execvp(file, argv);
}
