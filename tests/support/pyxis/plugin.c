/* A stand-in for NVIDIA's pyxis, a SPANK plugin. Its argument is the stand-in for enroot.
 *
 * As in pyxis 0.24: the first task of a step on a node starts the container, whose first process stops itself.
 * Each task joins its namespaces in task_init, and the last one lets that process end.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <slurm/slurm.h>
#include <slurm/spank.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

SPANK_PLUGIN(pyxis, 1);

enum { IMAGE, MOUNTS, WORKDIR, NAME, WRITABLE, REMAP_ROOT, OPTIONS };

static char *values[OPTIONS] = { "", "", "/", "", "", "" };
static struct {
	pthread_mutex_t lock;
	pid_t first;
	uint32_t joined;
} *shared;

static int note(int option, const char *value, int remote)
{
	values[option] = strdup(option < WRITABLE ? value : "yes");
	return 0;
}

int slurm_spank_init(spank_t spank, int argc, char **argv)
{
	char *names[OPTIONS] = { "container-image", "container-mounts",	  "container-workdir",
				 "container-name",  "container-writable", "container-remap-root" };
	pthread_mutexattr_t attributes;

	for (int i = 0; i < OPTIONS; i++)
		spank_option_register(spank, &(struct spank_option){ names[i], "VALUE", "", i < WRITABLE, i, note });
	shared = mmap(NULL, sizeof(*shared), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	pthread_mutexattr_init(&attributes);
	pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
	return pthread_mutex_init(&shared->lock, &attributes);
}

static pid_t start_container(spank_t spank, const char *enroot)
{
	char job[16], **words;
	uint32_t number = 0, step = 0;
	int status = 0, count;

	spank_get_item(spank, S_JOB_ID, &number);
	snprintf(job, sizeof(job), "%u", number);
	/* A batch script is mounted at its path in the spool folder. */
	spank_get_item(spank, S_JOB_STEPID, &step);
	if (step == SLURM_BATCH_SCRIPT && (spank_get_item(spank, S_JOB_ARGV, &count, &words) ||
					   asprintf(&values[MOUNTS], "%1$s,%2$s:%2$s", values[MOUNTS], words[0]) < 0))
		return -1;
	pid_t pid = fork();
	if (!pid) {
		for (int fd = 3; fd < 1024; fd++)
			close(fd);
		execle(enroot, enroot, job, values[IMAGE], values[MOUNTS], values[NAME], values[WRITABLE], values[REMAP_ROOT],
		       NULL, (char *[]){ "PATH=/usr/bin:/usr/sbin", NULL });
		_exit(1);
	}
	return waitpid(pid, &status, WUNTRACED) == pid && WIFSTOPPED(status) ? pid : -1;
}

static int open_namespace(const char *kind)
{
	char path[64];

	snprintf(path, sizeof(path), "/proc/%d/ns/%s", shared->first, kind);
	return open(path, O_RDONLY | O_CLOEXEC);
}

int slurm_spank_task_init(spank_t spank, int argc, char **argv)
{
	uint32_t tasks = 1;

	if (!*values[IMAGE] && !*values[NAME])
		return 0;
	spank_get_item(spank, S_JOB_LOCAL_TASK_COUNT, &tasks);
	pthread_mutex_lock(&shared->lock);
	if (!shared->first)
		shared->first = start_container(spank, argv[0]);
	int users = open_namespace("user"), cgroups = open_namespace("cgroup"), mounts = open_namespace("mnt");
	if (++shared->joined >= tasks && shared->first > 0)
		kill(shared->first, SIGCONT);
	pthread_mutex_unlock(&shared->lock);
	if (setns(users, CLONE_NEWUSER) || setns(cgroups, CLONE_NEWCGROUP) || setns(mounts, CLONE_NEWNS))
		return -1;
	return chdir(values[WORKDIR]);
}
