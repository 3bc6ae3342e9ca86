#define _GNU_SOURCE
#include "terminal.h"

#include <signal.h>
#include <sys/ioctl.h>
#include <termios.h>
#include <unistd.h>

static int is_released;

void cw_release_terminal(void)
{
	if (tcgetsid(STDOUT_FILENO) != getpid())
		return;
	/* ioctl_tty(2): the foreground group, which is ours, gets SIGHUP. */
	sighandler_t inherited = signal(SIGHUP, SIG_IGN);
	is_released = !ioctl(STDOUT_FILENO, TIOCNOTTY);
	signal(SIGHUP, inherited);
}

void cw_take_terminal(void)
{
	if (is_released)
		ioctl(STDOUT_FILENO, TIOCSCTTY, 0);
}
