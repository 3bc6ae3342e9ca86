#define _GNU_SOURCE
#include "init_container.h"

#include "../base/fresh_proc.h"
#include "../base/tasks.h"

#include <fcntl.h>
#include <linux/capability.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

int cw_container_join(const struct options *o)
{
	/* Even as uid 0, the container then needs CAP_SYS_PTRACE to reach our descriptors (ptrace(2)). */
	if (prctl(PR_SET_DUMPABLE, 0))
		return -1;
	for (size_t i = 0; i < o->spaces; i++)
		if (setns(o->space[i], 0))
			return -1;
	/* Only a member of a pid namespace can make one below it. */
	pid_t member = fork();
	if (member <= 0)
		return member;
	waitpid(member, NULL, 0);
	_exit(0);
}

int cw_container_settle(const struct options *o)
{
	/* To signal the job, and to tell its shadows by their descriptors (kill_all.c). */
	const unsigned kept = 1u << CAP_KILL | 1u << CAP_DAC_OVERRIDE;
	struct __user_cap_header_struct head = { .version = _LINUX_CAPABILITY_VERSION_3 };
	struct __user_cap_data_struct rights[2] = { { .effective = kept, .permitted = kept } };
	int self = open("/proc/self", O_PATH | O_CLOEXEC);
	struct stat ours, theirs;

	if (self < 0 || stat("/", &ours) || setns(o->mounts, CLONE_NEWNS) || stat("/", &theirs))
		return -1;
	/* A Slurm task has the node's files, and needs what the automounter mounts later. */
	int has_nodes_root = ours.st_dev == theirs.st_dev && ours.st_ino == theirs.st_ino;
	if (cw_fresh_proc(self, has_nodes_root))
		return -1;
	close(self);
	return prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) ? -1 : (int)syscall(SYS_capset, &head, rights);
}

pid_t cw_inner_init(void)
{
	FILE *children = fopen("/proc/1/task/1/children", "re");
	pid_t child, found = 0;

	if (!children)
		return 0;
	while (!found && fscanf(children, "%d", &child) == 1)
		found = cw_ns_pid(child) == 1 ? child : 0;
	fclose(children);
	return found;
}

void cw_tether_send(const struct options *o, const char *text)
{
	if (o->tether >= 0)
		send(o->tether, text, strlen(text), MSG_DONTWAIT | MSG_NOSIGNAL);
}

int cw_tether_read(const struct options *o, int hung_up, int *to_group)
{
	char text[32] = "", more;
	int number;

	if (recv(o->tether, text, sizeof(text) - 1, MSG_DONTWAIT) <= 0)
		return hung_up ? -1 : 0;
	*to_group = !strncmp(text, "group", strlen("group"));
	return sscanf(text, *to_group ? "group %3d %c" : "signal %3d %c", &number, &more) == 1 && number > 0 && number < NSIG ? number : 0;
}
