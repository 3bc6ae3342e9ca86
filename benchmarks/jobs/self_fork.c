/* Preloaded: at SIGRTMAX the process forks a copy of itself, which sleeps for a second. */
#define _GNU_SOURCE
#include <sched.h>
#include <signal.h>
#include <sys/syscall.h>
#include <unistd.h>

static void make_copy(int number)
{
	(void)number;
	if (!syscall(SYS_clone, CLONE_FILES, 0, 0, 0, 0)) {
		sleep(1);
		_exit(0);
	}
}

__attribute__((constructor)) static void install(void)
{
	sigaction(SIGRTMAX, &(struct sigaction){ .sa_handler = make_copy, .sa_flags = SA_RESTART }, NULL);
}
