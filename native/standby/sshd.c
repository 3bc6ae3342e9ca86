/* Has sshd itself set our variables in its sessions, where it would not load libcwsession.so.
 *
 * The images of the MPI operator give sshd a file capability, so that any user can listen on port 22. For such a
 * program the loader ignores LD_PRELOAD (ld.so(8), secure-execution mode).
 */
#define _GNU_SOURCE
#include "session.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <sys/xattr.h>
#include <unistd.h>

static int is_secure_sshd(const char *word)
{
	const char *name = strrchr(word, '/');

	return name && !strcmp(name, "/sshd") && getuid() && getxattr(word, "security.capability", NULL, 0) > 0;
}

/* Return a copy of the words, with one more after the word `sshd` points to. */
static char **with_option(char **words, char **sshd, char *option)
{
	size_t count = 0, head = (size_t)(sshd + 1 - words);

	while (words[count])
		count++;
	char **copy = calloc(count + 2, sizeof(char *));
	if (!copy)
		return words;
	memcpy(copy, words, head * sizeof(char *));
	copy[head] = option;
	memcpy(copy + head + 1, words + head, (count - head) * sizeof(char *));
	return copy;
}

/* Have sshd check its configuration, and return whether that is valid. Its own SetEnv is added to `option`. */
static int try_configuration(char **sshd, FILE *option)
{
	int ends[2], status;
	char *line = NULL;
	size_t room = 0;

	if (pipe2(ends, O_CLOEXEC))
		return 0;
	pid_t trial = fork();
	if (!trial) {
		char **words = with_option(sshd, sshd, "-T");
		if (words != sshd && dup2(ends[1], STDOUT_FILENO) >= 0 && freopen("/dev/null", "w", stderr))
			execv(words[0], words);
		_exit(1);
	}
	close(ends[1]);
	FILE *settings = fdopen(ends[0], "r");
	while (settings && getline(&line, &room, settings) > 0) {
		if (!option || strncmp(line, "setenv ", 7))
			continue;
		fputs(" \"", option);
		for (char *letter = line + 7; *letter && *letter != '\n'; letter++)
			fprintf(option, strchr("\"\\", *letter) ? "\\%c" : "%c", *letter);
		fputc('"', option);
	}
	if (settings)
		fclose(settings);
	return trial > 0 && waitpid(trial, &status, 0) > 0 && !status;
}

char **cw_with_session_option(char **command)
{
	const char *assignments = getenv(CW_SESSION_VARIABLE);
	char **sshd = command, *text;
	size_t size;

	while (*sshd && !is_secure_sshd(*sshd))
		sshd++;
	FILE *option = *sshd && assignments ? open_memstream(&text, &size) : NULL;
	if (!option)
		return command;
	/* sshd uses only its first SetEnv, and the first value of a name. So ours repeats the user's, which wins. */
	fputs("-oSetEnv", option);
	int is_valid = try_configuration(sshd, option);
	fprintf(option, " " CW_SESSION_VARIABLE "=%s ", assignments);
	for (const char *letter = assignments; *letter; letter++)
		fputc(*letter == ';' ? ' ' : *letter, option);
	/* OpenSSH before 7.8 would not start with it. */
	if (fclose(option) || !is_valid || !try_configuration(with_option(sshd, sshd, text), NULL))
		return command;
	return with_option(command, sshd, text);
}
