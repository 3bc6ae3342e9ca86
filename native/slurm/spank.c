/* The SPANK plugin that puts cw-task in front of the tasks of unchanged batch jobs (docs/internals/slurm.md).
 *
 *     optional /path/to/this.so /path/to/cw-task /path/to/slurm-rules
 *
 * It waits for nobody, and no hook fails, except for --snapshot-from and as script_namespace.h says. The batch
 * script's node decides for the whole job, and the steps inherit that in STATE. A user can forge all that is
 * read here, and gains nothing: the policy runner asks Slurm itself which jobs it protects.
 */
#define _GNU_SOURCE
#include "added_variables.h"
#include "first_job.h"
#include "image_stamp.h"
#include "io_uring_filter.h"
#include "moved_script.h"
#include "no_requeue.h"
#include "opt_out.h"
#include "own_signal.h"
#include "sbatch_line.h"
#include "script_namespace.h"

#include <dirent.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <link.h>
#include <slurm/slurm.h>
#include <slurm/spank.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

SPANK_PLUGIN(cw_snapshot, 1);

/* "JOB CHOICE OPTIONS..." in a job whose tasks get cw-task, or else the reason why they don't. Slurm passes
 * on variables that begin with SLURM_ even with --export=NONE. */
#define STATE "SLURM_CW_SNAPSHOT"

#define PLUGINS_PREFIX "plugins:"
#define ONCE_PREFIX    "once:"
#define NO_REQUEUE     "no-requeue"

enum { TEXT = 4096 };

/* The patterns are for a word of sbatch's or srun's command line, and for a line of the batch script. */
static const struct {
	const char *reason, *word, *line;
} exceptions[] = {
	/* A plain `take` is an owner's request for a snapshot of a job that we protect. */
	{ "own-wrapper", "?(*/)@(cw-standby|cw-snapshot)",
	  "*@(cw-standby|cw-snapshot @(run|res|take*--@(pid|container|pod|on-signal|stop)))*" },
	{ "input", "--input*", "" },
	{ "container", "--container?(=*|-id*)", "#SBATCH*--container[= ]*" }, /* Slurm's own, not pyxis */
	{ "container", "?(*/)@(enroot|podman|shifter)", "" },
	{ "terminal", "--pty*", "" },
};

static char choice[16] = "default";
static char request[256]; /* the value of --snapshot-from */
static int wraps;
static int has_plugins; /* cw-task gives the task plugins for NCCL, also if it does not stay as its wrapper */
static char image[TEXT], image_stamp[CW_STAMP_BYTES]; /* of pyxis */

static int choose(int value, const char *word, int remote)
{
	snprintf(choice, sizeof(choice), "%s", word);
	if (!fnmatch("@(on|off|continue)", word, FNM_EXTMATCH))
		return 0;
	slurm_error("--snapshot takes on, off or continue");
	return -1;
}

static int is_sbatch(void)
{
	return spank_context() == S_CTX_ALLOCATOR && strcmp(program_invocation_short_name, "salloc");
}

/* The agent judges the value, since only it can tell whether there is such a job. */
static int ask_for_snapshot(int value, const char *word, int remote)
{
	if (!remote && !is_sbatch()) {
		slurm_error("--snapshot-from is an option of sbatch");
		return -1;
	}
	/* An empty value, as from a variable that is not set, must not start the job from the top. */
	if (snprintf(request, sizeof(request), "%s", word ?: "") < (int)sizeof(request) && request[strspn(request, " \t")])
		return 0;
	slurm_error("--snapshot-from takes JOB or JOB@SNAPSHOT");
	return -1;
}

/* Slurm repeats sbatch's option for each srun of the script, through a variable. */
static int decline(int value, const char *list, int remote)
{
	*cw_declined = '\0'; /* the last value counts, which is the only one that Slurm passes on */
	if (cw_decline(list ?: ""))
		return 0;
	slurm_error("--snapshot-without takes one or more of " CW_FEATURES);
	return -1;
}

/* The name is matched alone, and by a plain pattern: a repeated group makes fnmatch recurse for each character. */
static int is_image_option(const char *variable)
{
	char name[256];

	snprintf(name, sizeof(name), "%.*s", (int)strcspn(variable, "=") + 1, variable);
	return !fnmatch("*_SPANK_OPTION_*_container_image=", name, 0);
}

/* Slurm passes the options of all plugins in the job's environment, and soon removes some of those variables. */
static void note_image(spank_t spank)
{
	char **variables, folder[TEXT / 2] = "";

	if (spank_get_item(spank, S_JOB_ENV, &variables))
		return;
	spank_getenv(spank, "PWD", folder, sizeof(folder));
	for (; variables && *variables; variables++)
		if (is_image_option(*variables)) {
			const char *name = strchr(*variables, '=') + 1;
			snprintf(image, sizeof(image), "%s%s%s", *name == '.' ? folder : "", *name == '.' ? "/" : "", name);
		}
}

/* Slurm keeps sbatch's command line too, but without its quotes, and tells it to no node. */
static void note_line(void)
{
	char **words = cw_own_arguments(), *line = words ? cw_quoted_line(words) : NULL;

	line ? setenv(LINE_VARIABLE, line, 1) : unsetenv(LINE_VARIABLE);
}

int slurm_spank_init(spank_t spank, int argc, char **argv)
{
	static struct spank_option option = {
		"snapshot", "on|off|continue", "off: no snapshots. on: the default. continue: also go on past the time limit.",
		1, 0, choose
	};
	static struct spank_option from = {
		"snapshot-from", "JOB[@SNAPSHOT]", "Resume a snapshot of your job that has ended; by default its last.",
		1, 0, ask_for_snapshot
	};
	static struct spank_option without = {
		"snapshot-without", "LIST", "Decline features that your site has turned on: " CW_FEATURES ".", 1, 0, decline
	};

	if (spank_context() == S_CTX_LOCAL) {
		cw_use_real_job();
		cw_follow_moved_script();
	} else if (spank_context() == S_CTX_ALLOCATOR) {
		unsetenv(CW_HOST_VARIABLE);
	}
	if (is_sbatch()) {
		cw_submit_after_real_job();
		note_line();
	}
	spank_option_register(spank, &option);
	spank_option_register(spank, &from);
	spank_option_register(spank, &without);
	if (spank_remote(spank)) {
		note_image(spank);
		/* Tells the agent that an observed job has passed our checks, and the job nothing (node/unwrapped.py). */
		memfd_create("cw-plugin", MFD_CLOEXEC);
	}
	return 0;
}

static FILE *open_text(const char *path)
{
	return fdopen(open(path, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC), "r");
}

/* Return why a job or step with this command line or script is left alone, or NULL. */
static const char *exception_in(const char *path, int separator)
{
	const char *reason = strcmp(choice, "off") ? NULL : "opted-out";
	FILE *file = open_text(path);
	char *text = NULL;
	size_t room = 0;

	while (file && !reason && getdelim(&text, &room, separator, file) > 0)
		for (size_t i = 0; i < sizeof(exceptions) / sizeof(*exceptions); i++)
			if (!fnmatch(separator ? exceptions[i].line : exceptions[i].word, text, FNM_EXTMATCH))
				reason = exceptions[i].reason;
	free(text);
	if (file)
		fclose(file);
	return reason;
}

/* After a requeue the script would send srun its input again. */
static const char *exception_in_input(void)
{
	struct stat input;

	return !fstat(STDIN_FILENO, &input) && !S_ISCHR(input.st_mode) ? "input" : NULL;
}

/* A job passes on to its steps, and to a job that it submits, nothing that cw-task or our library has given it. */
static void remove_ours(void)
{
	char kept[TEXT] = "", others[TEXT], *rest = others;

	if (!getenv(CW_ADDED_VARIABLE))
		return;
	cw_remove_added("");
	if (!getenv("LD_PRELOAD") || snprintf(others, sizeof(others), "%s", getenv("LD_PRELOAD")) >= TEXT)
		return;
	/* A job that has asked for the clock's library keeps it. */
	const char *ours = getenv("CWSNAP_HIDE_GAP") ? "*/libcwnccl.so" : "*/libcw@(nccl|clock).so";
	for (char *library; (library = strsep(&rest, ": "));)
		if (*library && fnmatch(ours, library, FNM_EXTMATCH))
			strcat(*kept ? strcat(kept, ":") : kept, library);
	*kept ? setenv("LD_PRELOAD", kept, 1) : unsetenv("LD_PRELOAD");
}

/* In sbatch, whose command line wins over its variable. Both win over the script. */
static void note_submitted_signal(void)
{
	char found[CW_SIGNAL_BYTES] = "";
	FILE *file = open_text("/proc/self/cmdline");

	cw_parse_signal(getenv("SBATCH_SIGNAL") ?: "", found);
	if (file) {
		cw_signal_in_command(file, found);
		fclose(file);
	}
	*found ? setenv(CW_SIGNAL_VARIABLE, found, 1) : unsetenv(CW_SIGNAL_VARIABLE);
}

static void note_scripts_signal(spank_t spank, const char *script)
{
	char found[CW_SIGNAL_BYTES] = "";
	FILE *file = open_text(script);

	if (file) {
		cw_signal_in_script(file, found);
		fclose(file);
	}
	if (*found)
		spank_setenv(spank, CW_SIGNAL_VARIABLE, found, 0);
}

/* In sbatch, salloc and srun. */
int slurm_spank_init_post_opt(spank_t spank, int argc, char **argv)
{
	int submits = spank_context() == S_CTX_ALLOCATOR;

	if (!submits && spank_context() != S_CTX_LOCAL)
		return 0;
	remove_ours();
	const char *reason = exception_in("/proc/self/cmdline", '\0');
	if (submits) {
		note_submitted_signal();
		int allows_requeue = getenv("SBATCH_REQUEUE") || cw_mentions(open_text("/proc/self/cmdline"), '\0', "--requeue");
		allows_requeue ? setenv(CW_ONCE_VARIABLE, "no", 1) : unsetenv(CW_ONCE_VARIABLE);
	}
	if (!reason && submits && cw_mentions(open_text("/proc/self/cmdline"), '\0', "--" NO_REQUEUE))
		reason = NO_REQUEUE;
	if (!reason && !submits)
		reason = exception_in_input();
	if (reason)
		setenv(STATE, reason, 1);
	else if (submits)
		unsetenv(STATE); /* it may be that of the job which submits this one */
	return 0;
}

static uint32_t number(spank_t spank, spank_item_t item)
{
	uint32_t value = 0;

	spank_get_item(spank, item, &value);
	return value;
}

static int variable_matches(spank_t spank, const char *name, const char *pattern)
{
	char value[TEXT] = "";

	spank_getenv(spank, name, value, sizeof(value));
	return !fnmatch(pattern, value, 0);
}

/* Append the variables that this node's verdicts allow (coordinator/node/gpu/fleet_start.py). */
static void add_gpu_features(spank_t spank, const char *rules, char *state)
{
	const char *slash = strrchr(rules, '/');
	char path[TEXT], line[TEXT / 4] = "";
	int lines = variable_matches(spank, "SLURM_JOB_NUM_NODES", "1") ? 1 : 2;

	snprintf(path, sizeof(path), "%.*sgpu-features", slash ? (int)(slash - rules) + 1 : 0, rules);
	FILE *file = fopen(path, "re");
	while (file && lines && fgets(line, sizeof(line), file) && strchr(line, '\n'))
		lines--;
	if (!lines && *line != '\n')
		snprintf(state + strlen(state), TEXT - strlen(state), " %.*s", (int)strcspn(line, "\n"), line);
	if (file)
		fclose(file);
}

/* Each line of the rules is PARTITION ACCOUNT USER OPTIONS. The first that matches counts; "-" means no. */
static void decide(spank_t spank, uint32_t job, const char *rules, char *state)
{
	char partition[256], account[256], user[256], options[TEXT / 2];
	FILE *file = fopen(rules, "re");

	while (file && fscanf(file, "%255s %255s %255s %2047[^\n]", partition, account, user, options) == 4)
		if (variable_matches(spank, "SLURM_JOB_PARTITION", partition) &&
		    variable_matches(spank, "SLURM_JOB_ACCOUNT", account) && variable_matches(spank, "SLURM_JOB_USER", user)) {
			if (strcmp(options, "-"))
				snprintf(state, TEXT, "%u %s %s", job, choice, options);
			if (strstr(options, "CWSNAP_NCCL_OFFER="))
				add_gpu_features(spank, rules, state);
			break;
		}
	if (file)
		fclose(file);
}

/* Copy the WORD of the first line `PREFIXPARTITION ACCOUNT USER WORD` of the rules that matches the job. */
static void find_word(spank_t spank, const char *rules, const char *prefix, char found[TEXT / 2])
{
	char partition[256], account[256], user[256], word[TEXT / 2];
	FILE *file = fopen(rules, "re");

	while (file && !*found && fscanf(file, "%255s %255s %255s %2047[^\n]", partition, account, user, word) == 4)
		if (!strncmp(partition, prefix, strlen(prefix)) &&
		    variable_matches(spank, "SLURM_JOB_PARTITION", partition + strlen(prefix)) &&
		    variable_matches(spank, "SLURM_JOB_ACCOUNT", account) && variable_matches(spank, "SLURM_JOB_USER", user))
			strcpy(found, word);
	if (file)
		fclose(file);
}

/* Return NO_REQUEUE if that option keeps a batch script from being wrapped, or NULL. */
static const char *judge_no_requeue(spank_t spank, const char *rules, const char *script, int has_option)
{
	char word[TEXT / 2] = "";

	has_option = has_option || cw_mentions(open_text(script), '\n', "#SBATCH*--" NO_REQUEUE "*");
	/* Only Slurm knows which option wins. A job that it would start again must not fail instead. */
	if (has_option && !variable_matches(spank, CW_ONCE_VARIABLE, "no") && !cw_mentions(open_text(script), '\n', "#SBATCH*--requeue*"))
		find_word(spank, rules, ONCE_PREFIX, word);
	int is_once = !strcmp(word, "yes");
	is_once ? spank_setenv(spank, CW_ONCE_VARIABLE, "yes", 1) : spank_unsetenv(spank, CW_ONCE_VARIABLE);
	return has_option && !is_once ? NO_REQUEUE : NULL;
}

/* The lines `plugins:` have the keys for NCCL's plugins, or "-". Each node decides for itself, since the ranks vote
 * (docs/internals/policy-plugins.md). */
static void choose_plugins(spank_t spank, const char *rules, const char *state)
{
	char keys[TEXT / 2], chosen[TEXT / 2] = "", declined[128] = "";

	if (fnmatch("@(opted-out|own-wrapper|container)", state, FNM_EXTMATCH) && strcmp(choice, "off"))
		find_word(spank, rules, PLUGINS_PREFIX, chosen);
	*keys = '\0';
	spank_getenv(spank, CW_WITHOUT_VARIABLE, declined, sizeof(declined));
	for (char *rest = chosen, *key; (key = strsep(&rest, ","));) {
		/* NCCL uses no network within a node. A heterogeneous job counts only one component's nodes. */
		int is_useless = !strcmp(key, "link_failover") && variable_matches(spank, "SLURM_JOB_NUM_NODES", "1") &&
				 !variable_matches(spank, "SLURM_HET_SIZE", "?*");
		if (*key && strcmp(key, "-") && !is_useless && !cw_list_has(declined, key))
			strcat(*keys ? strcat(keys, ",") : keys, key);
	}
	has_plugins = *keys != '\0';
	has_plugins ? spank_setenv(spank, PLUGINS_VARIABLE, keys, 1) : spank_unsetenv(spank, PLUGINS_VARIABLE);
}

/* Slurm's PMIx plugin leaks its TCP listener into every task (net_stream_listen of src/common/net.c). No task
 * uses it, and two tasks that share a socket can't be restored. */
static void close_listeners_at_exec(void)
{
	DIR *folder = opendir("/proc/self/fd");

	for (struct dirent *entry; folder && (entry = readdir(folder));) {
		int fd = atoi(entry->d_name), listens = 0, family = 0;
		getsockopt(fd, SOL_SOCKET, SO_ACCEPTCONN, &listens, &(socklen_t){ sizeof(listens) });
		getsockopt(fd, SOL_SOCKET, SO_DOMAIN, &family, &(socklen_t){ sizeof(family) });
		if (fd > STDERR_FILENO && listens && (family == AF_INET || family == AF_INET6))
			fcntl(fd, F_SETFD, FD_CLOEXEC);
	}
	if (folder)
		closedir(folder);
}

static void note_host(spank_t spank)
{
	char host[HOST_NAME_MAX + 1] = "";

	if (!gethostname(host, HOST_NAME_MAX))
		spank_setenv(spank, CW_HOST_VARIABLE, host, 1);
}

/* Once for a node's tasks, with the user's rights, and before pyxis unpacks the image. */
int slurm_spank_user_init(spank_t spank, int argc, char **argv)
{
	int may_wrap = number(spank, S_JOB_STEPID) == SLURM_BATCH_SCRIPT || variable_matches(spank, STATE, "[0-9]*");

	if (*image && may_wrap && geteuid() == number(spank, S_JOB_UID))
		cw_stamp_image(image, image_stamp);
	return 0;
}

/* For dl_iterate_phdr(3), which goes by the order of loading. */
static int is_pyxis_after_us(struct dl_phdr_info *library, size_t size, void *has_seen_us)
{
	for (int i = 0; i < library->dlpi_phnum; i++)
		if ((uintptr_t)&wraps - library->dlpi_addr - library->dlpi_phdr[i].p_vaddr < library->dlpi_phdr[i].p_memsz)
			*(int *)has_seen_us = 1;
	return *(int *)has_seen_us && strstr(basename(library->dlpi_name), "pyxis");
}

int slurm_spank_task_init_privileged(spank_t spank, int argc, char **argv)
{
	uint32_t job = number(spank, S_JOB_ID), step = number(spank, S_JOB_STEPID);
	char state[TEXT] = "", **words;
	int count;

	if (argc < 2 || spank_get_item(spank, S_JOB_ARGV, &count, &words) || count < 1)
		return 0;
	spank_getenv(spank, STATE, state, sizeof(state));
	if (step == SLURM_BATCH_SCRIPT && (!*state || atol(state) || !strcmp(state, NO_REQUEUE))) {
		const char *reason = exception_in(words[0], '\n');
		strcpy(state, reason ?: judge_no_requeue(spank, argv[1], words[0], !strcmp(state, NO_REQUEUE)) ?: "");
		if (!*state && !variable_matches(spank, "SLURM_HET_SIZE", "?*"))
			decide(spank, job, argv[1], state);
		*state ? spank_setenv(spank, STATE, state, 1) : spank_unsetenv(spank, STATE);
	}
	if (step == SLURM_BATCH_SCRIPT) /* it may be that of the job which has submitted this one */
		*request ? spank_setenv(spank, REQUEST_VARIABLE, request, 1) : spank_unsetenv(spank, REQUEST_VARIABLE);
	if (*cw_declined)
		spank_setenv(spank, CW_WITHOUT_VARIABLE, cw_declined, 1);
	else if (step == SLURM_BATCH_SCRIPT)
		spank_unsetenv(spank, CW_WITHOUT_VARIABLE);
	wraps = strtoul(state, NULL, 10) == job && (step == SLURM_BATCH_SCRIPT || step <= SLURM_MAX_NORMAL_STEP_ID);
	if (step == SLURM_BATCH_SCRIPT || step <= SLURM_MAX_NORMAL_STEP_ID)
		choose_plugins(spank, argv[1], state);
	/* With another job's state, cw-task would stay. */
	has_plugins &= wraps || !atol(state);
	if (wraps)
		close_listeners_at_exec();
	if (wraps && step == SLURM_BATCH_SCRIPT) {
		note_host(spank);
		note_scripts_signal(spank, words[0]);
	}
	/* Only root can add a filter without no_new_privs, which would disable setuid programs. */
	if (wraps && !geteuid())
		cw_deny_io_uring();
	if (step <= SLURM_MAX_NORMAL_STEP_ID && !geteuid())
		cw_approach_script(job, number(spank, S_JOB_UID));
	/* A pyxis that comes after us would look for its container in the wrong /proc. */
	if (*image && dl_iterate_phdr(is_pyxis_after_us, &(int){ 0 }))
		cw_script.obstacle = "in plugstack.conf, our line must come after the line for pyxis";
	return 0;
}

static int is_program(spank_t spank, const char *name)
{
	char folders[16 * TEXT] = "", path[TEXT], *rest = folders;

	spank_getenv(spank, "PATH", folders, sizeof(folders));
	for (char *folder; !strchr(name, '/') && (folder = strsep(&rest, ":"));)
		if (snprintf(path, sizeof(path), "%s/%s", folder, name) < TEXT && !access(path, X_OK))
			return 1;
	/* --bcast names a folder. */
	return !access(name, X_OK) && name[strlen(name) - 1] != '/';
}

/* Return the path by which Slurm can execute cw-task, or NULL. Another plugin may have entered a container. */
static char *wrapper_path(const char *path, int is_in_script)
{
	char *by_descriptor;

	if (access(path, X_OK))
		return NULL;
	/* In a resumed script's /proc, the task has no /proc/self. It has no container to come either. */
	if (is_in_script || !dl_iterate_phdr(is_pyxis_after_us, &(int){ 0 }))
		return strdup(path);
	/* pyxis has yet to enter its container, which may lack the path. */
	int program = open(path, O_PATH | O_CLOEXEC);
	return program >= 0 && asprintf(&by_descriptor, "/proc/self/fd/%d", program) > 0 ? by_descriptor : NULL;
}

/* Put cw-task in front of the task, if that is to be. Returns whether it stays there as the task's wrapper. */
static int wrap(spank_t spank, const char *cw_task, int is_in_script)
{
	char task[TEXT + 128], **words, *wrapper;
	int count;

	/* Slurm reports a missing program best. A user whom a container shows as root can't be restored. */
	if (!(wraps || has_plugins) || spank_get_item(spank, S_JOB_ARGV, &count, &words) || !is_program(spank, words[0]) ||
	    getuid() != number(spank, S_JOB_UID) || !(wrapper = wrapper_path(cw_task, is_in_script)))
		return 0;
	if (*image_stamp)
		spank_setenv(spank, CW_IMAGE_VARIABLE, image_stamp, 1);
	snprintf(task, sizeof(task), "%d %u %u %s", number(spank, S_JOB_STEPID) == SLURM_BATCH_SCRIPT,
		 number(spank, S_TASK_GLOBAL_ID), number(spank, S_JOB_TOTAL_TASK_COUNT), words[0]);
	if (spank_setenv(spank, STATE "_TASK", task, 1))
		return 0;
	words[0] = wrapper;
	return wraps;
}

/* End a batch script that is to resume a snapshot, and has no wrapper that could. */
static _Noreturn void refuse_request(spank_t spank)
{
	char state[TEXT] = "", why[TEXT];

	spank_getenv(spank, STATE, state, sizeof(state));
	if (!*state)
		strcpy(why, "no policy protects this job's partition, account and user on this node, or protection is off");
	else if (wraps)
		strcpy(why, "this node can't run cw-task");
	else
		snprintf(why, sizeof(why), "this job is not protected, for the reason `%.40s`", state);
	dprintf(STDERR_FILENO, REFUSAL, *request ? request : "this job", why);
	_exit(EXIT_FAILURE);
}

int slurm_spank_task_init(spank_t spank, int argc, char **argv)
{
	int must_fork = cw_enter_script(), is_wrapped = wrap(spank, argc ? argv[0] : "", must_fork);
	char pid[16];
	/* We have had a job of --no-requeue requeued. The privileged hook is not told the count. */
	int must_resume = variable_matches(spank, CW_ONCE_VARIABLE, "yes") && variable_matches(spank, "SLURM_RESTART_COUNT", "[1-9]*");

	if (!is_wrapped && (*request || must_resume) && number(spank, S_JOB_STEPID) == SLURM_BATCH_SCRIPT)
		refuse_request(spank);
	if (!is_wrapped)
		spank_unsetenv(spank, LINE_VARIABLE);
	/* cw-task forks by itself. */
	if (is_wrapped || !must_fork)
		return 0;
	cw_go_on_in_child();
	snprintf(pid, sizeof(pid), "%d", getpid());
	spank_setenv(spank, "SLURM_TASK_PID", pid, 1);
	return 0;
}
