/* Tells whether a job has asked for --no-requeue. Where the policy has `resume_or_fail`, the policy runner lets
 * Slurm requeue such a job all the same, and nothing may then start it from the top. */
#ifndef CW_NO_REQUEUE_H
#define CW_NO_REQUEUE_H

#include <fnmatch.h>
#include <stdio.h>
#include <stdlib.h>

/* "yes" in a job that resumes or fails. sbatch sets "no" if its own option or variable allows a requeue. */
#define CW_ONCE_VARIABLE "SLURM_CW_SNAPSHOT_ONCE"

/* Return whether a word of a command line, or a line of a script, matches. The file is closed. */
static inline int cw_mentions(FILE *file, int separator, const char *pattern)
{
	char *text = NULL;
	size_t room = 0;
	int matches = 0;

	while (file && !matches && getdelim(&text, &room, separator, file) > 0)
		matches = !fnmatch(pattern, text, 0);
	free(text);
	if (file)
		fclose(file);
	return matches;
}

#endif
