/* cw-task: what Slurm starts in place of a protected task (docs/internals/slurm.md).
 *
 *     slurmstepd
 *       cw-task        this file: passes signals down, and the exit status up
 *         cw-reaper    supervisor.c
 *           command    in a session of its own, as criu needs it
 *
 * `scancel --batch` signals Slurm's child, and `scancel --full` its process group. It takes two processes to
 * tell which. In Apptainer, the same three follow once more (nesting.c).
 */
#define _GNU_SOURCE
#include "task.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/signalfd.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#define TASK_VARIABLE STATE_VARIABLE "_TASK"

enum { EXIT_USAGE = 2 };

void cw_execute(const struct task *task)
{
	sigprocmask(SIG_SETMASK, &task->mask, NULL);
	execv(task->command[0], task->command);
	int error = errno;
	if (error == ENOEXEC && task->container) /* like Apptainer, this gives a script without `#!` to sh */
		execvp(task->command[0], task->command);
	dprintf(STDERR_FILENO, "slurmstepd: error: execve(): %s: %s\n", task->command[0],
		error == ENOENT ? "bad interpreter" : strerror(error));
	_exit(error);
}

const char *cw_must_resume(const struct task *task)
{
	if (*cw_variable(REQUEST_VARIABLE))
		return cw_variable(REQUEST_VARIABLE);
	/* A step asks only after a requeue. */
	int is_requeued = task->restarts || !task->is_batch;
	return is_requeued && !strcmp(cw_variable(CW_ONCE_VARIABLE), "yes") ? "this job" : NULL;
}

void cw_end_with(int status)
{
	sigset_t fatal;

	if (WIFEXITED(status))
		_exit(WEXITSTATUS(status));
	prctl(PR_SET_DUMPABLE, 0); /* our core file would replace the task's */
	signal(WTERMSIG(status), SIG_DFL);
	sigemptyset(&fatal);
	sigaddset(&fatal, WTERMSIG(status));
	sigprocmask(SIG_UNBLOCK, &fatal, NULL);
	kill(getpid(), WTERMSIG(status));
	_exit(128 + WTERMSIG(status));
}

/* Find the program as slurmstepd would. A TaskProlog may have changed PATH since the plugin has run. */
static char *full_path(char *name)
{
	char *folders = name[0] == '.' ? getcwd(NULL, 0) : strdup(cw_variable("PATH")), *path;
	struct stat about;

	for (char *folder; name[0] != '/' && (folder = strsep(&folders, name[0] == '.' ? "" : ":"));)
		if (*folder && asprintf(&path, "%s/%s", folder, name) > 0 && !stat(path, &about) && !S_ISDIR(about.st_mode))
			return path;
	return name;
}

/* Copy the command, and blank it in our command line. Or `pkill -f train.py` would signal the task thrice. */
static char **take_command(int argc, char **argv)
{
	char **command = calloc((size_t)argc + 1, sizeof(*command));

	for (int i = 0; i < argc; i++)
		if (!command || !(command[i] = strdup(argv[i])))
			return argv;
	for (int i = 1; i < argc; i++)
		memset(argv[i], 0, strlen(argv[i]));
	return command;
}

static _Noreturn void relay(pid_t reaper, int signals, int down)
{
	for (;;) {
		struct signalfd_siginfo info;
		int status;

		if (read(signals, &info, sizeof(info)) != sizeof(info))
			continue;
		if (waitpid(reaper, &status, WNOHANG) == reaper)
			cw_end_with(status);
		if ((pid_t)info.ssi_pid != reaper && write(down, &info, sizeof(info)) < 0)
			continue; /* it has exited, and SIGCHLD follows */
	}
}

/* Fill in what the plugin says of a task. Returns 0 if the plugin has not started us. */
static int read_plugins_variables(struct task *task, int argc, char **argv)
{
	char *given = getenv(TASK_VARIABLE);
	int program = 0;

	if (!given || sscanf(given, "%d %u %u %n", &task->is_batch, &task->rank, &task->size, &program) < 3)
		return 0;
	argv[0] = full_path(given + program);
	task->command = take_command(argc, argv);
	task->image = cw_variable(CW_IMAGE_VARIABLE);
	unsetenv(TASK_VARIABLE);
	unsetenv(CW_IMAGE_VARIABLE);
	if (task->is_batch) {
		task->restarts = (unsigned)atoi(cw_variable("SLURM_RESTART_COUNT"));
		task->rank = 0;
		task->size = 1;
		unsetenv(STEPS_VARIABLE); /* it may be that of the job which has submitted this one */
		unsetenv(FIRST_JOB_VARIABLE);
		unsetenv(REAL_JOB_VARIABLE);
		unsetenv(LINE_VARIABLE);
		/* By this, Slurm would pass the option on to each srun, and to a job that this one submits. */
		unsetenv("SLURM_SPANK__SLURM_SPANK_OPTION_cw_snapshot_snapshot_from");
	}
	return 1;
}

static _Noreturn void run_unprotected(const struct task *task)
{
	cw_add_only_plugins();
	if (!task->is_batch || task->container || !cw_must_resume(task))
		cw_execute(task);
	dprintf(STDERR_FILENO, REFUSAL, cw_must_resume(task), "its wrapper could not start");
	_exit(EXIT_FAILURE);
}

int main(int argc, char **argv)
{
	struct task task = { .step_daemon = getppid() };
	int variables = 0, link[2];
	sigset_t all;

	prctl(PR_SET_NAME, "cw-task"); /* the plugin may have started us by a descriptor */
	sigfillset(&all);
	sigprocmask(SIG_BLOCK, &all, &task.mask);
	if (!read_plugins_variables(&task, argc, argv)) {
		if (!cw_is_inner() || argc < 2) {
			fputs("cw-task is started by cw-snapshot's plugin for Slurm; see docs/guides/slurm-cluster.md\n", stderr);
			return EXIT_USAGE;
		}
		task.command = take_command(argc, argv) + 1;
		task.command[0] = strchr(task.command[0], '/') ? task.command[0] : full_path(task.command[0]);
		task.container = 1;
		if (!cw_ask_outer(&task))
			cw_execute(&task);
	}
	char *state = strdup(cw_variable(STATE_VARIABLE));
	if (!state || sscanf(state, "%*u %15s %lf %n", task.choice, &task.wait, &variables) < 2)
		run_unprotected(&task);
	task.gpu_variables = state + variables;
	task.hook = cw_take_hook(&task.gpu_variables);
	int signals = signalfd(-1, &all, SFD_CLOEXEC);
	pid_t reaper = signals < 0 || pipe2(link, O_CLOEXEC) ? -1 : fork();
	if (reaper < 0)
		run_unprotected(&task);
	close(link[!reaper]);
	if (reaper)
		relay(reaper, signals, link[1]);
	cw_supervise(&task, link[0], signals);
}
