#define _GNU_SOURCE
#include "init_identity.h"

#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <linux/capability.h>
#include <linux/keyctl.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/personality.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

enum { MOST_NUMBERS = 256, WORD_BITS = 64, IOPRIO_OF_THREAD = 1 };

static unsigned long value[MOST_NUMBERS];

/* Read the numbers of `--inherit=NAME=N,N,...` into `value`; returns how many there are. */
static size_t given(const struct options *o, const char *name)
{
	size_t length = strlen(name), count = 0;

	for (size_t i = 0; i < o->inherits && !count; i++)
		if (!strncmp(o->inherit[i], name, length) && o->inherit[i][length] == '=')
			for (char *at = o->inherit[i] + length; *at && count < MOST_NUMBERS;)
				value[count++] = strtoul(at + 1, &at, 10);
	return count;
}

static void put(const struct options *o, const char *name)
{
	char path[40];

	snprintf(path, sizeof(path), "/proc/self/%s", name);
	int fd = given(o, name) ? open(path, O_WRONLY | O_CLOEXEC) : -1;
	if (fd >= 0) {
		dprintf(fd, "%ld", (long)value[0]);
		close(fd);
	}
}

void cw_inherit_shared(const struct options *o)
{
	size_t count;

	put(o, "oom_score_adj");
	put(o, "coredump_filter");
	put(o, "loginuid");
	if ((count = given(o, "cpus")))
		syscall(SYS_sched_setaffinity, 0, count * sizeof(*value), value);
	if ((count = given(o, "numa")))
		syscall(SYS_set_mempolicy, value[0], value + 1, (count - 1) * WORD_BITS + 1);
	if (given(o, "scheduler") == 2)
		sched_setscheduler(0, (int)value[0], &(struct sched_param){ .sched_priority = (int)value[1] });
	if (given(o, "nice"))
		setpriority(PRIO_PROCESS, 0, (int)value[0]);
	if (given(o, "io_priority"))
		syscall(SYS_ioprio_set, IOPRIO_OF_THREAD, 0, value[0]);
	if (given(o, "timer_slack")) /* after the scheduler: a real-time thread has none */
		prctl(PR_SET_TIMERSLACK, value[0], 0, 0, 0);
}

static void set_limit(int kind, rlim_t soft, rlim_t hard)
{
	struct rlimit ours;

	if (setrlimit(kind, &(struct rlimit){ soft, hard }) && !getrlimit(kind, &ours)) {
		ours.rlim_max = hard < ours.rlim_max ? hard : ours.rlim_max;
		ours.rlim_cur = soft < ours.rlim_max ? soft : ours.rlim_max;
		setrlimit(kind, &ours);
	}
}

void cw_inherit_command(const struct options *o)
{
	for (size_t kind = 0, count = given(o, "limits") / 2; kind < count; kind++)
		set_limit((int)kind, value[2 * kind], value[2 * kind + 1]);
	if (given(o, "umask"))
		umask((mode_t)value[0]);
	if (given(o, "personality"))
		personality(value[0]);
	if (given(o, "thp_disabled"))
		prctl(PR_SET_THP_DISABLE, value[0], 0, 0, 0);
	if (given(o, "ignored_signals"))
		for (int bit = 0; bit < WORD_BITS; bit++)
			signal(bit + 1, value[0] >> bit & 1 ? SIG_IGN : SIG_DFL);
	if (given(o, "bounding_set"))
		for (unsigned long bit = 0; bit < WORD_BITS; bit++)
			if (!(value[0] >> bit & 1))
				prctl(PR_CAPBSET_DROP, bit, 0, 0, 0);
}

static long keyctl(long operation, long a, long b)
{
	return syscall(SYS_keyctl, operation, a, b, -1L);
}

/* A seccomp filter may answer with an error of its choice or with SIGSYS, so a child tries first. */
static int keyctl_is_filtered(void)
{
	int status;

	if (prctl(PR_GET_SECCOMP) <= 0)
		return 0;
	pid_t child = fork();
	if (!child) {
		prctl(PR_SET_DUMPABLE, 0);
		_exit(keyctl(KEYCTL_GET_KEYRING_ID, KEY_SPEC_THREAD_KEYRING, 0) < 0 && errno != ENOKEY);
	}
	return child > 0 && waitpid(child, &status, 0) == child && status;
}

int cw_own_keyring(const struct options *o)
{
	uid_t user = o->set_user ? o->uid : o->owner, ours = getuid();

	if (keyctl_is_filtered()) /* the job inherits that filter */
		return 0;
	if (keyctl(KEYCTL_JOIN_SESSION_KEYRING, 0, 0) < 0)
		return errno == ENOSYS ? 0 : -1;
	if (!user)
		return 0;
	/* This fails if the user's quota of keys is used up. The job can use the keyring all the same. */
	keyctl(KEYCTL_CHOWN, KEY_SPEC_SESSION_KEYRING, user);
	/* As after a login (pam_keyinit(8)), it leads to the user's own keyring, which the real uid selects. */
	if (o->mounts >= 0 || setresuid(user, (uid_t)-1, (uid_t)-1))
		return 0;
	keyctl(KEYCTL_LINK, KEY_SPEC_USER_KEYRING, KEY_SPEC_SESSION_KEYRING);
	return setresuid(ours, (uid_t)-1, (uid_t)-1);
}

int cw_become_user(const struct options *o)
{
	struct __user_cap_header_struct head = { .version = _LINUX_CAPABILITY_VERSION_3 };
	struct __user_cap_data_struct none[2] = { 0 };

	if (o->uid)
		prctl(PR_SET_SECUREBITS, 0, 0, 0, 0);
	if (setgroups(o->groups, o->group) || setresgid(o->gid, o->gid, o->gid) || setresuid(o->uid, o->uid, o->uid))
		return -1;
	/* setresuid leaves the inheritable set, and under locked securebits all of them (capabilities(7)). */
	return o->uid ? (int)syscall(SYS_capset, &head, none) : 0;
}
