/* Tunes its threads and memory, and prints about each of them what the kernel says, again and again.
 * `first` and `second` are pinned to the first two CPUs that it was given, and `free` tunes nothing. With an
 * argument no thread does. */
#define _GNU_SOURCE
#include <linux/mempolicy.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { NODES = 1025, WHO_THREAD = 1, CLASS_SHIFT = 13, PART = 1 << 20 };

static cpu_set_t given;
static unsigned long nodes[16];
static char *memory;

static void must(long failed)
{
	if (failed) {
		perror("tuned");
		exit(1);
	}
}

static int policy(void *address)
{
	int mode;

	must(syscall(SYS_get_mempolicy, &mode, NULL, 0L, address, address ? (long)MPOL_F_ADDR : 0L));
	return mode;
}

static void pin(int which)
{
	cpu_set_t one;
	int cpu = 0;

	while (!CPU_ISSET(cpu, &given) || which--)
		cpu++;
	CPU_ZERO(&one);
	CPU_SET(cpu, &one);
	must(sched_setaffinity(0, sizeof(one), &one));
}

static void *tell(void *name)
{
	for (;; usleep(50000)) {
		char cpus[8 * CPU_SETSIZE], *end = cpus;
		cpu_set_t now;
		sigset_t blocked;

		must(sched_getaffinity(0, sizeof(now), &now) || pthread_sigmask(0, NULL, &blocked));
		for (int cpu = 0; cpu < CPU_SETSIZE; cpu++)
			if (CPU_ISSET(cpu, &now))
				end += sprintf(end, ",%d", cpu);
		printf("%s cpus=%s policy=%d ranges=%d,%d,%d io=%ld slack=%d blocks=%d\n", (char *)name, cpus + 1,
		       policy(NULL), policy(memory), policy(memory + PART), policy(memory + 2 * PART),
		       syscall(SYS_ioprio_get, WHO_THREAD, 0), prctl(PR_GET_TIMERSLACK),
		       sigismember(&blocked, SIGTERM));
	}
	return NULL;
}

static void *second(void *name)
{
	pin(1);
	must(syscall(SYS_set_mempolicy, MPOL_INTERLEAVE | MPOL_F_STATIC_NODES, nodes, (long)NODES));
	must(syscall(SYS_ioprio_set, WHO_THREAD, 0, 3 << CLASS_SHIFT) || prctl(PR_SET_TIMERSLACK, 123456L));
	return tell(name);
}

int main(int argc, char **argv)
{
	pthread_t thread;

	(void)argv;
	setvbuf(stdout, NULL, _IOLBF, 0);
	memory = mmap(NULL, 3 * PART, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
	must(sched_getaffinity(0, sizeof(given), &given));
	must(syscall(SYS_get_mempolicy, NULL, nodes, (long)NODES, NULL, (long)MPOL_F_MEMS_ALLOWED));
	must(pthread_create(&thread, NULL, tell, "free"));
	if (argc > 1)
		return !tell("first");
	must(pthread_create(&thread, NULL, second, "second"));
	pin(0);
	must(syscall(SYS_set_mempolicy, MPOL_BIND, nodes, (long)NODES));
	must(syscall(SYS_mbind, memory + PART, (long)PART, MPOL_LOCAL, NULL, 0L, 0L));
	must(syscall(SYS_mbind, memory + 2 * PART, (long)PART, MPOL_BIND, nodes, (long)NODES, 0L));
	FILE *filter = fopen("/proc/self/coredump_filter", "w");
	must(!filter || fputs("0x11", filter) < 0 || fclose(filter));
	return !tell("first");
}
