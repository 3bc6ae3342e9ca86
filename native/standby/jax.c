/* Finds jaxlib, whose processes end each other when the wall clock jumps (docs/internals/wall-clock.md). */
#define _GNU_SOURCE
#include "jax.h"

#include <glob.h>
#include <libgen.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static int has_match(const char *folder, const char *rest)
{
	char pattern[PATH_MAX];
	glob_t matches;

	snprintf(pattern, sizeof(pattern), "%s/%s", folder, rest);
	if (glob(pattern, GLOB_NOSORT, NULL, &matches))
		return 0;
	globfree(&matches);
	return 1;
}

static int any_has_match(const char *folders, const char *rest)
{
	char *list = strdupa(folders);

	for (char *folder; (folder = strsep(&list, ":"));)
		if (*folder && has_match(folder, rest))
			return 1;
	return 0;
}

int cw_may_use_jax(const char *program)
{
	static const char beside_programs[] = "../lib/python3*/*-packages/jaxlib";

	return has_match(dirname(strdupa(program)), beside_programs) ||
	       any_has_match(getenv("PATH") ?: "", beside_programs) ||
	       any_has_match(getenv("PYTHONPATH") ?: "", "jaxlib");
}
