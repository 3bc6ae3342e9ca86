/* Runs drawn programs, each in a process of its own, until the file `finish` exists. Prints `ready` and `done`, and
 *
 *     PROGRAM OPERATION OUTCOME
 *
 * whenever an operation has another outcome than the last time. In an undisturbed run each has only one.
 *
 * usage: drawn list | drawn PROGRAM...
 *
 * A program is TRAITS:OPERATION=MS,... Each operation lasts about so many milliseconds. The traits are letters:
 *   t  it runs in a second thread     h  it handles SIGCONT and SIGCHLD
 *   r  it is a subreaper              b  it blocks those two, as the reader of a signalfd does
 * Each program has a child that sleeps. Its last operation, `signals`, tells whether it has heard of that.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/futex.h>
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <sys/select.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { BYTES = 600000, PIECES = 20, MOST_OPERATIONS = 16, OUTCOME = 80 };

static volatile sig_atomic_t job_control_signals, alarms;
static unsigned char sent[BYTES], received[BYTES];
static const char *traits;

static void check(int fine, const char *what)
{
	if (fine)
		return;
	perror(what);
	exit(1);
}

static void count(int number)
{
	*(number == SIGALRM ? &alarms : &job_control_signals) += 1;
}

static void handle(int number, int flags)
{
	sigaction(number, &(struct sigaction){ .sa_handler = count, .sa_flags = flags }, NULL);
}

static sigset_t set_of(int first, int second)
{
	sigset_t set;

	sigemptyset(&set);
	sigaddset(&set, first);
	sigaddset(&set, second);
	return set;
}

static struct timespec span(long ms)
{
	return (struct timespec){ ms / 1000, ms % 1000 * 1000000 };
}

static double now_ms(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return (double)now.tv_sec * 1e3 + (double)now.tv_nsec / 1e6;
}

static void nap(long ms)
{
	for (struct timespec rest = span(ms); nanosleep(&rest, &rest);)
		;
}

static int is_finished(void)
{
	return !access("finish", F_OK);
}

/* -- the other end of an operation, which is a thread that takes no signal -------------- */

static struct {
	pthread_t thread, main;
	void (*work)(void);
	int fd;
	long ms;
} peer;

static void *run_peer(void *unused)
{
	peer.work();
	return unused;
}

static void start_thread(pthread_t *thread, void *(*run)(void *), void *argument)
{
	sigset_t all, before;

	sigfillset(&all);
	pthread_sigmask(SIG_SETMASK, &all, &before);
	check(!pthread_create(thread, NULL, run, argument), "pthread_create");
	pthread_sigmask(SIG_SETMASK, &before, NULL);
}

static void start_peer(void (*work)(void))
{
	peer.work = work;
	peer.main = pthread_self();
	start_thread(&peer.thread, run_peer, NULL);
}

static void send_byte(void)
{
	nap(peer.ms);
	check(write(peer.fd, "x", 1) == 1, "write");
}

static void send_signal(void)
{
	nap(peer.ms);
	pthread_kill(peer.main, SIGUSR2);
}

static void read_slowly(void)
{
	ssize_t n = 1;

	for (size_t done = 0; n > 0 && done < BYTES; done += (size_t)n) {
		nap(peer.ms / PIECES);
		n = read(peer.fd, received + done, BYTES - done < BYTES / PIECES ? BYTES - done : BYTES / PIECES);
	}
}

static void read_at_the_end(void)
{
	while (!is_finished())
		nap(50);
	read_slowly();
}

static void write_slowly(void)
{
	for (size_t done = 0; done < BYTES; done += BYTES / PIECES) {
		nap(peer.ms / PIECES);
		send(peer.fd, sent + done, BYTES / PIECES, MSG_NOSIGNAL);
	}
}

/* -- the operations. Each gets our end of a connection to the peer ---------------------- */

static uint32_t word;
#define OPERATION(name) static long name(__attribute__((unused)) int fd, __attribute__((unused)) long ms)
#define SPAN		struct timespec time = span(ms)
#define POLLED		&(struct pollfd){ .fd = fd, .events = POLLIN }

OPERATION(sleep_with_rest) { SPAN, rest; return syscall(SYS_nanosleep, &time, &rest); }
OPERATION(sleep_in_place) { SPAN; return nanosleep(&time, &time); }
OPERATION(sleep_with_clock) { SPAN, rest; return nanosleep(&time, &rest); }
OPERATION(sleep_plainly) { return usleep((useconds_t)ms * 1000); }
OPERATION(poll_timed) { return poll(POLLED, 1, (int)ms); }
OPERATION(ppoll_timed) { SPAN; return ppoll(POLLED, 1, &time, NULL); }
OPERATION(select_timed) { return select(0, NULL, NULL, NULL, &(struct timeval){ ms / 1000, ms % 1000 * 1000 }); }
OPERATION(futex_timed) { SPAN; return syscall(SYS_futex, &word, FUTEX_WAIT, 0, &time, NULL, 0); }
OPERATION(signal_timed) { SPAN; sigset_t set = set_of(SIGUSR2, SIGUSR2); return sigtimedwait(&set, NULL, &time); }
OPERATION(wait_signal) { sigset_t set = set_of(SIGUSR2, SIGUSR2); return sigwaitinfo(&set, NULL); }
OPERATION(poll_forever) { return poll(POLLED, 1, -1); }
OPERATION(read_byte) { char byte; return read(fd, &byte, 1); }
OPERATION(write_all) { return write(fd, sent, BYTES); }
OPERATION(send_all) { return send(fd, sent, BYTES, 0); }
OPERATION(receive_all) { return recv(fd, received, BYTES, MSG_WAITALL); }

OPERATION(epoll_timed)
{
	struct epoll_event event = { .events = EPOLLIN };
	int epoll = epoll_create1(0);

	check(!epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &event), "epoll");
	long result = epoll_wait(epoll, &event, 1, (int)ms);
	close(epoll);
	return result;
}
OPERATION(epoll_forever) { return epoll_timed(fd, -1); }

OPERATION(read_impatiently)
{
	check(!setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &(struct timeval){ 3600, 0 }, sizeof(struct timeval)), "timeout");
	return read_byte(fd, ms);
}

#define VECTORS(bytes) (struct iovec[]){ { bytes, 1000 }, { bytes + 1000, 0 }, { bytes + 1000, 299000 }, { bytes + 300000, BYTES - 300000 } }
OPERATION(write_vectors) { return writev(fd, VECTORS(sent), 4); }
OPERATION(send_message) { return sendmsg(fd, &(struct msghdr){ .msg_iov = VECTORS(sent), .msg_iovlen = 4 }, 0); }
OPERATION(receive_message) { return recvmsg(fd, &(struct msghdr){ .msg_iov = VECTORS(received), .msg_iovlen = 4 }, MSG_WAITALL); }

/* Returns the alarms that the call has needed to end, times its result. The second comes late, if the first fails. */
static long with_alarm(long (*call)(int, long), int fd, long ms, int flags)
{
	struct sigevent event = { .sigev_notify = SIGEV_THREAD_ID, .sigev_signo = SIGALRM, ._sigev_un._tid = gettid() };
	timer_t timer;

	alarms = 0;
	handle(SIGALRM, flags);
	check(!timer_create(CLOCK_MONOTONIC, &event, &timer), "timer_create");
	timer_settime(timer, 0, &(struct itimerspec){ span(60000), span(ms) }, NULL);
	long result = call(fd, 3600000);
	int error = errno;
	while (!alarms)
		nap(1);
	timer_delete(timer);
	errno = error;
	return result * alarms;
}
OPERATION(alarm_ends_read) { return with_alarm(read_byte, fd, ms, 0); }
OPERATION(alarm_ends_sleep) { return with_alarm(sleep_plainly, fd, ms, SA_RESTART); }
OPERATION(alarm_ends_epoll) { return with_alarm(epoll_forever, fd, ms, SA_RESTART); }
OPERATION(alarm_in_read) { return with_alarm(read_byte, fd, ms / 2, SA_RESTART); }

/* Returns the exit status of a child, once its SIGCHLD has come. */
OPERATION(wait_child)
{
	sigset_t child_signal = set_of(SIGCHLD, SIGCHLD), before;
	siginfo_t info;
	int status;

	pthread_sigmask(SIG_BLOCK, &child_signal, &before);
	pid_t child = fork();
	if (!child) {
		nap(ms);
		_exit(7);
	}
	if (sigwaitinfo(&child_signal, &info) < 0 || waitpid(child, &status, 0) != child)
		return -1;
	job_control_signals += info.si_code == CLD_STOPPED || info.si_code == CLD_CONTINUED;
	sigtimedwait(&child_signal, NULL, &(struct timespec){ 0 }); /* a take may repeat that of an unreaped child */
	pthread_sigmask(SIG_SETMASK, &before, NULL);
	return WEXITSTATUS(status);
}

OPERATION(signals)
{
	sigset_t pending;
	int is_subreaper = 0;

	sigpending(&pending);
	prctl(PR_GET_CHILD_SUBREAPER, &is_subreaper);
	int has_seen_exit = waitpid(-1, NULL, WNOHANG | __WALL) != 0;
	return job_control_signals + sigismember(&pending, SIGCONT) + sigismember(&pending, SIGCHLD) +
	       100 * has_seen_exit + 1000 * is_subreaper;
}

enum channel { PIPE_IN, PIPE_OUT, UNIX, TCP };

static const struct operation {
	const char *name;
	long (*run)(int fd, long ms);
	enum channel channel;
	void (*peer)(void);
} operations[] = {
	{ "nanosleep", sleep_with_rest, PIPE_IN, NULL },
	{ "sleep", sleep_in_place, PIPE_IN, NULL },
	{ "clock_nanosleep", sleep_with_clock, PIPE_IN, NULL },
	{ "usleep", sleep_plainly, PIPE_IN, NULL },
	{ "poll-timed", poll_timed, PIPE_IN, NULL },
	{ "ppoll-timed", ppoll_timed, PIPE_IN, NULL },
	{ "select-timed", select_timed, PIPE_IN, NULL },
	{ "futex-timed", futex_timed, PIPE_IN, NULL },
	{ "epoll-timed", epoll_timed, PIPE_IN, NULL },
	{ "sigtimedwait", signal_timed, PIPE_IN, NULL },
	{ "sigwaitinfo", wait_signal, PIPE_IN, send_signal },
	{ "poll", poll_forever, PIPE_IN, send_byte },
	{ "epoll", epoll_forever, UNIX, send_byte },
	{ "read", read_byte, PIPE_IN, send_byte },
	{ "read-timed", read_impatiently, UNIX, send_byte },
	{ "write-pipe", write_all, PIPE_OUT, read_slowly },
	{ "write-unread", write_all, PIPE_OUT, read_at_the_end },
	{ "writev-pipe", write_vectors, PIPE_OUT, read_slowly },
	{ "send-unix", send_all, UNIX, read_slowly },
	{ "send-tcp", send_all, TCP, read_slowly },
	{ "sendmsg-unix", send_message, UNIX, read_slowly },
	{ "recv-tcp", receive_all, TCP, write_slowly },
	{ "recvmsg-tcp", receive_message, TCP, write_slowly },
	{ "alarm-ends-read", alarm_ends_read, PIPE_IN, NULL },
	{ "alarm-ends-sleep", alarm_ends_sleep, PIPE_IN, NULL },
	{ "alarm-ends-epoll", alarm_ends_epoll, PIPE_IN, NULL },
	{ "alarm-in-read", alarm_in_read, PIPE_IN, send_byte },
	{ "child", wait_child, PIPE_IN, NULL },
	{ "signals", signals, PIPE_IN, NULL },
};
#define COUNT (sizeof(operations) / sizeof(*operations))

/* -- programs --------------------------------------------------------------------------- */

/* Made once for each program. A take does not promise to meet a connection that is being set up or closed. */
static int ours[TCP + 1], theirs[TCP + 1];

static void connect_channels(void)
{
	struct sockaddr_in address = { .sin_family = AF_INET, .sin_addr = { htonl(INADDR_LOOPBACK) } };
	int in[2], out[2], pair[2], small = 32768, listener = socket(AF_INET, SOCK_STREAM, 0);

	check(!pipe(in) && !pipe(out) && !socketpair(AF_UNIX, SOCK_STREAM, 0, pair), "pipe");
	ours[PIPE_IN] = in[0], theirs[PIPE_IN] = in[1];
	ours[PIPE_OUT] = out[1], theirs[PIPE_OUT] = out[0];
	ours[UNIX] = pair[0], theirs[UNIX] = pair[1];
	ours[TCP] = socket(AF_INET, SOCK_STREAM, 0);
	setsockopt(ours[TCP], SOL_SOCKET, SO_SNDBUF, &small, sizeof(small));
	setsockopt(listener, SOL_SOCKET, SO_RCVBUF, &small, sizeof(small));
	check(!bind(listener, (struct sockaddr *)&address, sizeof(address)) && !listen(listener, 1) &&
		      !getsockname(listener, (struct sockaddr *)&address, &(socklen_t){ sizeof(address) }) &&
		      !connect(ours[TCP], (struct sockaddr *)&address, sizeof(address)),
	      "connect");
	theirs[TCP] = accept(listener, NULL, NULL);
	close(listener);
}

static void perform(const struct operation *operation, long ms, char outcome[OUTCOME])
{
	int moves_bytes = operation->peer == read_slowly || operation->peer == write_slowly || operation->peer == read_at_the_end;
	int fd = ours[operation->channel];
	double began = now_ms();
	char byte;

	if (moves_bytes)
		memset(received, 0, BYTES);
	peer.fd = theirs[operation->channel];
	peer.ms = ms;
	if (operation->peer)
		start_peer(operation->peer);
	long result = operation->run(fd, ms);
	const char *error = result < 0 ? strerrorname_np(errno) : "";
	/* A restored timer counts from a little earlier than the restored clock. */
	int is_early = !operation->peer && now_ms() - began < (double)ms - 1 && strncmp(operation->name, "alarm", 5);
	int is_short = moves_bytes && result != BYTES;
	if (is_short) /* or the peer would wait for ever */
		pthread_cancel(peer.thread);
	if (operation->peer)
		pthread_join(peer.thread, NULL);
	while (poll(POLLED, 1, 0) > 0 && read(fd, &byte, 1) == 1)
		;
	snprintf(outcome, OUTCOME, "%ld%s%s%s", result, error, is_early ? ",early" : "",
		 moves_bytes && memcmp(sent, received, BYTES) ? ",damaged" : "");
}

static void *run_program(void *text)
{
	char outcomes[MOST_OPERATIONS][OUTCOME] = { "" }, outcome[OUTCOME], name[32];
	sigset_t blocked = strchr(traits, 'b') ? set_of(SIGCONT, SIGCHLD) : set_of(SIGUSR2, SIGUSR2);
	long ms;

	sigaddset(&blocked, SIGUSR2);
	pthread_sigmask(SIG_SETMASK, &blocked, NULL);
	do {
		const char *rest = strchr(text, ':');
		for (int place = 0; rest && sscanf(rest + 1, "%31[^=]=%ld", name, &ms) == 2; place++, rest = strchr(rest + 1, ',')) {
			const struct operation *operation = operations;
			while (operation < operations + COUNT && strcmp(operation->name, name))
				operation++;
			check(operation < operations + COUNT && place < MOST_OPERATIONS, name);
			perform(operation, ms, outcome);
			if (strcmp(outcome, outcomes[place]))
				dprintf(1, "%s %s %s\n", (char *)text, name, strcpy(outcomes[place], outcome));
		}
	} while (!is_finished());
	perform(&operations[COUNT - 1], 0, outcome);
	dprintf(1, "%s signals %s\n", (char *)text, outcome);
	_exit(0);
}

static void start_program(char *text, int ready)
{
	pthread_t thread;
	sigset_t all;

	traits = strndup(text, strcspn(text, ":"));
	if (!fork()) {
		close(ready);
		prctl(PR_SET_PDEATHSIG, SIGKILL);
		for (;;)
			pause();
	}
	connect_channels();
	if (strchr(traits, 'h')) {
		handle(SIGCONT, 0);
		handle(SIGCHLD, 0);
	}
	prctl(PR_SET_CHILD_SUBREAPER, !!strchr(traits, 'r'));
	sigfillset(&all);
	pthread_sigmask(SIG_SETMASK, &all, NULL);
	if (strchr(traits, 't'))
		start_thread(&thread, run_program, text);
	close(ready);
	if (!strchr(traits, 't'))
		run_program(text);
	pthread_join(thread, NULL);
}

int main(int argc, char **argv)
{
	int ready[2], status, failures = 0;
	char byte;

	if (argc == 2 && !strcmp(argv[1], "list")) {
		for (size_t i = 0; i < COUNT - 1; i++)
			puts(operations[i].name);
		return 0;
	}
	for (size_t i = 0; i < BYTES; i++)
		sent[i] = (unsigned char)(i * 2654435761u >> 13);
	check(!pipe(ready), "pipe");
	for (int i = 1; i < argc; i++)
		if (!fork())
			start_program(argv[i], ready[1]);
	close(ready[1]);
	check(!read(ready[0], &byte, 1), "read");
	dprintf(1, "ready\n");
	while (wait(&status) > 0)
		failures += status != 0;
	dprintf(1, failures ? "failed\n" : "done\n");
	return failures;
}
