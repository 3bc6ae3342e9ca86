#define _GNU_SOURCE
#include "kill_all.h"

#include "../base/tasks.h"

#include <dirent.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <time.h>

/* A shadow is always stopped, except briefly between the shadow maker and cw-keeper. Any process can pose as
 * one to outlive its job. So after this many scans that found one awake, we spare only stopped ones. */
enum { POLL_MS = 100, PATIENCE = 50 };

/* Whether a process has a shadow's name and no descriptor at all. If cw-keeper never attaches, the take's
 * guard handles it. */
static int is_shadow(int pid)
{
	char path[32], comm[20] = "";
	struct dirent *entry;
	int descriptors = 0;

	snprintf(path, sizeof(path), "/proc/%d/comm", pid);
	FILE *file = fopen(path, "re");
	if (!file)
		return 0;
	int named = fscanf(file, "%19[^\n]", comm) == 1 && !strcmp(comm, "cw-shadow");
	fclose(file);
	snprintf(path, sizeof(path), "/proc/%d/fd", pid);
	DIR *fds = named ? opendir(path) : NULL;
	if (!fds)
		return 0;
	while ((entry = readdir(fds)))
		descriptors += entry->d_name[0] != '.';
	closedir(fds);
	return !descriptors;
}

static int is_spared(int pid, int patient, int *awake)
{
	struct cw_stat stat;

	if (!is_shadow(pid))
		return 0;
	if (cw_stat(pid, &stat) || stat.state == 'T' || stat.state == 't')
		return 1;
	*awake = 1;
	return patient;
}

/* A parent outside of our namespace has the pid 0. A process that loses a parent meanwhile is judged again. */
static int is_guest(int pid)
{
	struct cw_stat stat;

	for (; pid > 1; pid = stat.ppid)
		if (cw_stat(pid, &stat))
			return 1;
	return !pid;
}

/* SIGKILL every process in the namespace except shadows. Returns how many were killed.
 * Unless `guests` is NULL, those are spared too, and counted there. */
static int kill_others(int patient, int *awake, int *guests)
{
	DIR *proc = opendir("/proc");
	struct dirent *entry;
	int killed = 0;

	while (proc && (entry = readdir(proc))) {
		int pid = atoi(entry->d_name);
		if (pid > 1 && guests && is_guest(pid))
			++*guests;
		else if (pid > 1 && !is_spared(pid, patient, awake) && !kill(pid, SIGKILL))
			killed++;
	}
	if (proc)
		closedir(proc);
	return killed;
}

static int64_t now_ms(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return now.tv_sec * 1000 + now.tv_nsec / (1000 * 1000);
}

void cw_kill_all(int has_guests)
{
	sigset_t child;

	sigemptyset(&child);
	sigaddset(&child, SIGCHLD);
	for (int64_t patience = PATIENCE, tick = now_ms() / POLL_MS;;) {
		int awake = 0, guests = 0, killed = kill_others(patience > 0, &awake, has_guests ? &guests : NULL);
		struct timespec pause = { .tv_nsec = (killed ? 1 : POLL_MS) * 1000 * 1000 };
		pid_t reaped;

		while ((reaped = waitpid(-1, NULL, WNOHANG | __WALL)) > 0)
			;
		if (reaped < 0 && !killed && !guests)
			return;
		sigtimedwait(&child, NULL, &pause);
		/* Exiting children wake us early: count at most one scan per LOOK_MS. */
		int64_t now = now_ms() / POLL_MS;
		patience -= awake && now != tick;
		tick = now;
	}
}
