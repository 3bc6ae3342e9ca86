/* Foresees that our mounts would keep a container of Apptainer from starting.
 *
 * Under --writable, Apptainer creates no mount point, and a user's mount without one is fatal. Every image that
 * Apptainer has built has ours, but a folder that was made in another way may not. No mount can be marked as
 * optional, and nothing of ours runs between a script and Apptainer. So this goes by the words of the command
 * and of its scripts, and a doubt costs the job its protection.
 */
#define _GNU_SOURCE
#include "task.h"

#include <fnmatch.h>
#include <limits.h>
#include <stdlib.h>

enum { MOST_SCRIPTS = 16, SCRIPT_BYTES = 256 << 10 };

/* Of shells, and of a list of strings in Python. */
#define SEPARATORS " \t\r\n\\\"'`;&|()[],"

struct search {
	unsigned scripts; /* how many have been read */
	int is_in_options; /* after Apptainer's subcommand, and not yet past its image */
	int may_be_value; /* the last word was an option */
	int lacks_image; /* it is writable, and no word so far has named a folder with our mount points */
	int is_risky;
};

/* Only plain patterns: a release is linked with musl, whose fnmatch has no groups. */
static int matches(const char *pattern, const char *word)
{
	return !fnmatch(pattern, word, 0);
}

static int has_long_form(const char *word)
{
	return matches("--writable", word) || matches("--writable=true", word) || matches("*=--writable", word) ||
	       matches("*=--writable=true", word);
}

static int is_subcommand(const char *word)
{
	return !strcmp(word, "exec") || !strcmp(word, "run") || !strcmp(word, "shell") || !strcmp(word, "start");
}

/* For example `-w` or `-cw`, among the short options that take no value. */
static int has_short_form(const char *word)
{
	return *word == '-' && strchr(word, 'w') && !word[1 + strspn(word + 1, "cCefipuw")];
}

static int has_mount_points(const char *folder)
{
	char path[PATH_MAX];

	return snprintf(path, sizeof(path), "%s" INNER_FOLDER "/", folder) < PATH_MAX && !access(path, F_OK) &&
	       snprintf(path, sizeof(path), "%s" INNER_SCRIPT, folder) < PATH_MAX && !access(path, F_OK);
}

static void end_options(struct search *search)
{
	search->is_risky |= search->lacks_image;
	search->is_in_options = 0;
}

static void read_word(struct search *search, const char *word)
{
	int is_long_form = has_long_form(word);

	if (matches("APPTAINER_WRITABLE=*", word) || matches("SINGULARITY_WRITABLE=*", word))
		search->is_risky = 1;
	if (is_subcommand(word) && !search->may_be_value) {
		end_options(search);
		search->is_in_options = 1;
	} else if (!search->is_in_options) {
		/* It may be put into a variable. `-w` means too many other things for that. */
		search->is_risky |= is_long_form;
	} else if (is_long_form || has_short_form(word)) {
		search->lacks_image = 1;
	} else if (search->lacks_image && has_mount_points(word)) {
		search->lacks_image = 0;
		end_options(search);
	} else if (*word != '-' && *word != '$' && !search->may_be_value) {
		end_options(search);
	}
	search->may_be_value = search->is_in_options && *word == '-' && !strchr(word, '=');
}

static void read_script(struct search *search, const char *path);

static void read_text(struct search *search, char *text)
{
	for (char *line; (line = strsep(&text, "\n"));) {
		if (line[strspn(line, " \t")] == '#')
			continue;
		for (char *word; (word = strsep(&line, SEPARATORS));) {
			if (*word)
				read_word(search, word);
			if (matches("*.sh", word))
				read_script(search, word);
		}
	}
}

static void read_script(struct search *search, const char *path)
{
	struct stat about;

	/* To open a FIFO or a device may have effects. */
	if (search->scripts == MOST_SCRIPTS || stat(path, &about) || !S_ISREG(about.st_mode) || about.st_size > SCRIPT_BYTES)
		return;
	struct search inner = { .scripts = search->scripts + 1 };
	int file = open(path, O_RDONLY | O_NONBLOCK | O_CLOEXEC);
	char *text = calloc((size_t)about.st_size + 1, 1);

	if (text && read(file, text, (size_t)about.st_size) > 0)
		read_text(&inner, text); /* a compiled program soon has a NUL */
	end_options(&inner);
	search->scripts = inner.scripts;
	search->is_risky |= inner.is_risky;
	free(text);
	close(file);
}

int cw_may_lack_mount_points(char *const *command)
{
	struct search search = { .is_risky = getenv("APPTAINER_WRITABLE") || getenv("SINGULARITY_WRITABLE") };

	for (int i = 0; command[i]; i++) {
		char *text = strdup(command[i]);

		if (text)
			read_text(&search, text);
		free(text);
		/* The program, and what an interpreter is given. */
		if (i < 2 && !matches("*.sh", command[i]))
			read_script(&search, command[i]);
	}
	end_options(&search);
	return search.is_risky;
}
