/* cw-standby: wraps a container's command, and either starts it or waits for its restore (docs/internals/standby.md).
 *
 * The job is either our child, or the agent restores it beside us, below a cw-init that holds the other end
 * of our tether (a socket pair). Either way we pass signals on, reap, and exit with its status, without needing
 * the agent.
 *
 * Invariant: the job runs once or not at all. The command starts only after the agent has recorded it, and a
 * restored job is killed when its tether closes. With --pod, the driver allows the start instead (pod.c).
 */
#define _GNU_SOURCE
#include "standby.h"

#include "../criu_cow/init/io_uring_filter.h"
#include "pod.h"
#include "probe.h"
#include "session.h"
#include "terminal.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

/* The agent sends this when another container of the job got its notice. */
#define PEERS_NOTICE SIGPWR

enum { NO_STATUS = -1, AGAIN = -1, RETRY_MS = 500, RESTART_SECONDS = 30, FOR_EVER = -1 };
/* With --pod: how long the agent may take to answer `ended`, and the rest after it has refused a restore. */
enum { SUCCESS_SECONDS = 3, FAILURE_SECONDS = 90, REFUSED_MS = 3000 };

static const int watched[] = { SIGCHLD, SIGTERM, SIGINT,   SIGHUP,  SIGQUIT,
			       SIGUSR1, SIGUSR2, SIGWINCH, SIGXCPU, PEERS_NOTICE };

static struct options options;
static int signals;
static pid_t front; /* our other half (reaper.c); 0 if we are pid 1 */
static int early_notice; /* came while the job was being started or restored */
static double early_notice_came;
/* The job runs elsewhere, and a migration may bring a tree. Until the agent says `restored`, what the tether
 * tells may be of a copy that was discarded. */
static int expecting;
static int restored;
static int leaving; /* a signal has asked this container to end, so it does not stay */
static int arrivals = -1; /* the tether, while we wait for the answer to `begin` */
static int cut_short; /* the notice that has ended that wait */
static int notes = -1; /* the connection of `begin` after `restored`: the agent may go on to lead a replay */
static double give_up; /* when, unless an agent answers */
static int from_runtime; /* whether the last signal came from outside the container */
static int saved, moved, known; /* what the agent has said of the last tree's end */
static sigset_t inherited_mask;
static struct {
	pid_t child; /* until it is reaped */
	int tether; /* until its end */
	int status; /* as of wait(2) */
} job = { 0, -1, NO_STATUS };
static struct {
	int open; /* the agent has not dealt with it yet */
	int agent; /* the connection on which it was sent */
	int tries;
	double came, next_try;
} notice = { .agent = -1 };

static _Noreturn void fail(const char *what)
{
	cw_log("%s: %s. The job does not run.", what, strerror(errno));
	exit(EXIT_ABORTED);
}

double cw_now(void)
{
	struct timespec time;

	clock_gettime(CLOCK_MONOTONIC, &time);
	return (double)time.tv_sec + (double)time.tv_nsec / 1e9;
}

static int asks_to_end(int number)
{
	return number == SIGTERM || number == SIGINT || number == SIGHUP || number == SIGQUIT;
}

static int is_notice(int number)
{
	if (options.pod) /* an image may have another STOPSIGNAL than TERM */
		return from_runtime && !cw_has_failed_probes() && (asks_to_end(number) || number == PEERS_NOTICE);
	return number && (number == options.notice || number == PEERS_NOTICE);
}

static int exit_code(void)
{
	return WIFSIGNALED(job.status) ? 128 + WTERMSIG(job.status) : WEXITSTATUS(job.status);
}

/* Reap, and return the signal that came; 0 if it was only SIGCHLD or a probe's report. */
static int next_signal(void)
{
	struct signalfd_siginfo info;
	int status;

	if (read(signals, &info, sizeof(info)) != sizeof(info))
		return 0;
	/* pid_namespaces(7): a sender outside has the pid 0. We ourselves only repeat such a signal. */
	pid_t sender = front && (pid_t)info.ssi_pid == front ? info.ssi_int : (pid_t)info.ssi_pid;
	from_runtime = sender == 0 || sender == getpid();
	if (front && getppid() != front) {
		cw_kill_descendants();
		exit(128 + SIGKILL);
	}
	for (pid_t pid; (pid = waitpid(-1, &status, WNOHANG | __WALL)) > 0;) {
		if (pid == job.child) {
			kill(-pid, SIGKILL);
			if (front || options.stay || options.pod)
				cw_kill_descendants();
			job.child = 0;
			job.status = status;
		}
	}
	return info.ssi_signo == SIGCHLD || cw_note_probe(&info) ? 0 : (int)info.ssi_signo;
}

/* Only a cw-init writes to a tether. */
static int has_had_init(int tether)
{
	char first;

	return recv(tether, &first, 1, MSG_PEEK | MSG_DONTWAIT) == 1;
}

/* As poll(2) on two descriptors. But a pod waits for a restore only while the driver wants that, and for any
 * other answer until `give_up`. */
static int await_ready(struct pollfd *ready, int milliseconds)
{
	if (!options.pod || milliseconds != FOR_EVER)
		return poll(ready, 2, milliseconds);
	while (!poll(ready, 2, RETRY_MS)) {
		if (arrivals >= 0 ? cw_pod_start(&options) != POD_RESUME : cw_now() > give_up)
			return 0;
	}
	return 1;
}

/* While no job runs, wait for a message. NULL at the end of the connection or of the time.
 *
 * A tree that a migration has brought may be the job's only copy before the agent has said `restored`. So once
 * there is a tree, a notice does not end us: it ends the wait, and is handled like one to a running job.
 */
static char *await(int agent, int milliseconds)
{
	struct pollfd ready[] = { { .fd = agent, .events = POLLIN }, { .fd = signals, .events = POLLIN } };

	while (await_ready(ready, milliseconds)) {
		if (ready[0].revents)
			return cw_receive(agent);
		int number = next_signal();
		leaving |= is_notice(number) && asks_to_end(number);
		if (is_notice(number) && job.status != NO_STATUS)
			continue; /* only the agent knows whether a take has just saved the job */
		if (is_notice(number)) {
			early_notice = number;
			early_notice_came = cw_now();
			if (asks_to_end(number) && arrivals >= 0 && has_had_init(arrivals)) {
				cut_short = number;
				expecting = leaving = 1;
				return NULL;
			}
		}
		if (asks_to_end(number))
			exit(job.status == NO_STATUS ? 128 + number : exit_code());
	}
	return NULL;
}

static _Noreturn void execute_command(void)
{
	cw_pod_set_variables();
	cw_pod_add_nccl_plugins(&options);
	cw_take_terminal();
	sigprocmask(SIG_SETMASK, &inherited_mask, NULL);
	options.command = cw_with_session_option(options.command);
	execvp(options.command[0], options.command);
	cw_log("%s could not be executed: %s", options.command[0], strerror(errno));
	_exit(127);
}

static _Noreturn void become_command(int gate)
{
	char go;

	/* criu dumps only a tree whose root leads its session. */
	if (setsid() < 0 || prctl(PR_SET_PDEATHSIG, SIGKILL) || read(gate, &go, 1) != 1)
		_exit(EXIT_ABORTED);
	if (!options.allow_io_uring && cw_deny_io_uring())
		cw_log("warning: io_uring can't be denied (%s); a job that uses it can't be taken", strerror(errno));
	execute_command();
}

/* Fork the command. It waits for a byte on the returned descriptor. */
static int fork_held(void)
{
	int gate[2];

	if (pipe2(gate, O_CLOEXEC) || (job.child = fork()) < 0)
		fail("fork");
	if (!job.child) {
		close(gate[1]);
		become_command(gate[0]);
	}
	close(gate[0]);
	return gate[1];
}

/* Obey the agent until there is a job, or it hangs up. Returns whether the command was started. */
static int follow_agent(int agent)
{
	int gate = -1, code, served = 0;

	for (char *word; (word = await(agent, FOR_EVER));) {
		/* Only the driver gives a pod's restore up. */
		if (options.pod && (!strncmp(word, "refused ", 8) || !strcmp(word, "fork"))) {
			await(-1, REFUSED_MS);
			return 0;
		}
		if (sscanf(word, "refused %d", &code) == 1)
			exit(code);
		if (!strncmp(word, "restored ", 9)) {
			cw_log("%s", word + 9);
			restored = 1;
			return 0;
		}
		if (!strcmp(word, "expect"))
			expecting = served = 1;
		if (!strncmp(word, "env ", 4))
			putenv(strdup(word + 4));
		if (!strcmp(word, "fork")) {
			arrivals = -1;
			gate = fork_held();
			cw_send(agent, "forked", job.child);
		}
		if (!strcmp(word, "go") && write(gate, "", 1) == 1)
			return !close(gate);
	}
	if (served) /* a spare waits for months: --wait counts from when its agent has gone */
		give_up = cw_now() + options.wait;
	errno = ECONNRESET;
	if (gate >= 0)
		fail("the agent went away during the start");
	return 0;
}

/* Returns whether there is a job to tend; if not, errno says why. */
static int try_to_begin(void)
{
	int tether[2];

	if (socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, tether))
		fail("socketpair");
	int agent = cw_send_request(&options, "begin", tether[1]);
	int error = agent < 0 ? errno : ECONNRESET;
	arrivals = tether[0];
	int started = agent >= 0 && follow_agent(agent);
	arrivals = -1;
	if (restored && notes < 0)
		notes = agent;
	else if (agent >= 0)
		close(agent);
	close(tether[1]);
	if (!started && has_had_init(tether[0])) /* one that comes later finds it closed */
		job.tether = tether[0];
	else
		close(tether[0]);
	errno = error;
	return started || job.tether >= 0;
}

static void begin(void)
{
	give_up = cw_now() + options.wait;
	job.status = NO_STATUS;
	expecting = restored = early_notice = 0;
	for (int told = 0; !try_to_begin(); await(-1, RETRY_MS)) {
		if (!told++)
			cw_log("waiting for the agent at %s: %s", options.socket, strerror(errno));
		if (cw_now() > give_up) {
			cw_log("no agent answers. The job was not started, because it may have a snapshot.\n"
			       "Fix: run `cw-snapshot agent --standby-dir DIR` on the node, and mount all of DIR.");
			exit(EXIT_ABORTED);
		}
	}
}

static void pass_on(int number)
{
	if (job.child)
		kill(job.child, number);
	else if (job.tether >= 0)
		cw_send(job.tether, "signal", number);
}

static void read_tether(void)
{
	char *word = cw_receive(job.tether);
	int code, number;

	if (!word) {
		close(job.tether);
		job.tether = -1;
	} else if (sscanf(word, "exit %d %d", &code, &number) == 2) {
		job.status = number ? number : code << 8;
	} else { /* `begin`: what came before was a restore that failed */
		job.status = NO_STATUS;
	}
}

/* The agent is away or full, has died, or has refused. All of that may pass. */
static void retry_notice(const char *why)
{
	notice.next_try = cw_now() + RETRY_MS / 1e3;
	notice.open = notice.next_try < notice.came + options.grace;
	if (!notice.open)
		cw_log("the job could not be saved within --grace: the agent at %s: %s", options.socket, why);
	else if (notice.tries == 1)
		cw_log("the agent at %s: %s. Trying again while the grace lasts", options.socket, why);
}

static void send_notice(void)
{
	notice.tries++;
	notice.agent = cw_send_request(&options, "notice", (int)(cw_now() - notice.came));
	if (notice.agent < 0)
		retry_notice(strerror(errno));
}

static void read_answer(void)
{
	char *word = cw_receive(notice.agent);
	double seconds;

	if (word && sscanf(word, "hold %lf", &seconds) == 1)
		cw_pod_note_agents_limit(seconds);
	if (word && !strcmp(word, "done"))
		notice.open = 0;
	if (word)
		return;
	close(notice.agent);
	notice.agent = -1;
	if (notice.open && (job.child || job.tether >= 0))
		retry_notice("it hung up");
}

static void close_notes(void)
{
	if (notes >= 0)
		close(notes);
	notes = -1;
}

/* Do what a pod needs twice a second while its job runs. */
static void tend_pod(int withheld)
{
	cw_pod_offer(&options, job.child);
	if (cw_pod_is_overdue(&options))
		exit(128 + SIGKILL);
	if (withheld && !cw_pod_holds_signal(&options, withheld, notice.agent >= 0)) {
		if (notice.agent >= 0)
			close(notice.agent);
		notice.agent = -1;
		notice.open = 0;
	}
}

/* Until the job has ended, and the agent has answered a notice that it got. */
static void supervise(void)
{
	int withheld = 0;

	while (job.child || job.tether >= 0 || notice.agent >= 0) {
		struct pollfd ready[] = { { .fd = signals, .events = POLLIN },
					  { .fd = job.tether, .events = POLLIN },
					  { .fd = notice.agent, .events = POLLIN },
					  { .fd = notes, .events = POLLIN } };

		poll(ready, 4, options.pod || (notice.open && notice.agent < 0) ? cw_pod_rest_ms(RETRY_MS) : FOR_EVER);
		if (ready[3].revents && !cw_receive(notes))
			close_notes();
		if (ready[1].revents)
			read_tether();
		int number = next_signal();
		if (asks_to_end(number) && from_runtime && cw_has_failed_probes())
			cw_pod_note_delivery();
		else
			leaving |= asks_to_end(number) && (from_runtime || !options.pod);
		if (ready[2].revents)
			read_answer();
		if (is_notice(number)) {
			withheld = asks_to_end(number) ? number : withheld;
			if (!notice.open && notice.agent < 0) {
				notice.open = 1;
				notice.tries = 0;
				notice.came = notice.next_try = cw_now();
			}
		} else if (number) {
			pass_on(number);
		}
		if (options.pod)
			tend_pod(withheld);
		if (notice.open && notice.agent < 0 && cw_now() >= notice.next_try)
			send_notice();
		if (withheld && !notice.open && notice.agent < 0) {
			/* A job that has ended by itself meanwhile was not obeying a handler, so its exit stands. */
			if (options.pod && (job.child || job.tether >= 0))
				cw_pod_note_delivery();
			pass_on(withheld); /* a job that was not saved gets its chance to shut down */
			withheld = 0;
		}
	}
	close_notes();
}

/* The agent knows whether the job was saved. It answers once no take needs this container any more.
 *
 * A take or a migration ends a job with SIGKILL, so only then is an agent that is away or full worth waiting for.
 * To hang up without a word means "not saved", but an agent that dies does that too: it counts the second time.
 *
 * Returns the status to exit with, which is `code` unless the agent knows better; or AGAIN, to wait for a job anew.
 */
static int report_end(int code)
{
	int killed = WIFSIGNALED(job.status) && WTERMSIG(job.status) == SIGKILL, in_doubt = expecting && !restored;
	double deadline = cw_now() + (in_doubt ? options.wait : RESTART_SECONDS);

	if (leaving && !options.pod)
		cw_add_field(&options, "signalled", "");
	for (int silent = 0, told = 0;; await(-1, RETRY_MS)) {
		int agent = cw_send_request(&options, "ended", job.status), heard = 0, answered = 0;

		if (agent < 0 && killed && !told++)
			cw_log("waiting for the agent at %s, which knows whether the job was saved", options.socket);
		for (char *word; agent >= 0 && (word = await(agent, FOR_EVER)); heard = 1) {
			answered |= sscanf(word, "exit %d", &code) == 1 || !strncmp(word, "refused ", 8);
			saved |= !strcmp(word, "saved");
			known |= !strcmp(word, "has-run");
			if (!strcmp(word, "judging")) /* whether a node has caused the failure */
				give_up = cw_now() + FAILURE_SECONDS;
			in_doubt &= !known;
			moved |= !strcmp(word, "exit 0");
			if ((!strcmp(word, "again") && (!leaving || cut_short)) || (!strcmp(word, "none") && in_doubt))
				code = AGAIN;
			answered |= !strcmp(word, "again") || !strcmp(word, "none");
		}
		if (agent >= 0)
			close(agent);
		silent = agent >= 0 && !heard ? silent + 1 : 0;
		if (answered || !(killed || (options.stay && job.status && !leaving)) || silent == 2 || cw_now() > deadline)
			return code;
	}
}

/* Wait for a job and tend it. Returns as report_end does. */
static int serve(void)
{
	begin();
	/* A notice that a spare got long ago was not meant for the tree that has come since. */
	if (early_notice && (cut_short || !expecting || cw_now() < early_notice_came + options.grace))
		kill(getpid(), early_notice);
	supervise();
	if (job.status != NO_STATUS)
		return report_end(exit_code());
	job.status = SIGKILL;
	int code = restored || expecting ? report_end(EXIT_ABORTED) : EXIT_ABORTED;
	if (code == EXIT_ABORTED)
		cw_log("the restore was cut off, or its cw-init was killed. The job does not run.\n"
		       "Fix: start the container again; `cw-snapshot status` on the node shows the restore.");
	return code;
}

/* Wait until the agent has brought a tree, which gives POD_RESUME, or until the driver wants something else. */
static enum pod_start await_pods_job(void)
{
	job.status = NO_STATUS;
	restored = early_notice = notice.open = 0;
	for (int told = 0;; await(-1, cw_pod_start_rest_ms(RETRY_MS))) {
		enum pod_start how = cw_pod_start(&options);

		expecting = how == POD_RESUME;
		if (how == POD_UNDECIDED)
			continue;
		if (how != POD_RESUME || try_to_begin())
			return how;
		if (errno != ECONNRESET && !told++)
			cw_log("this job has saved work, so it waits for the node's agent: %s", strerror(errno));
	}
}

static void start_in_pod(enum pod_start how)
{
	/* The filter sets no_new_privs, which would take sudo from a user who has it. */
	int may_gain_rights = getuid() && prctl(PR_GET_NO_NEW_PRIVS, 0, 0, 0, 0) != 1;

	if (how == POD_EXEC)
		execute_command();
	options.allow_io_uring = how != POD_RUN || may_gain_rights;
	int gate = fork_held();
	if (write(gate, "", 1) != 1 || close(gate))
		fail("fork");
}

/* Return whether a pod's tree has ended for a restore in this container, as far as the agent knows. */
static int ended_for_restore(int returns)
{
	if (!cw_pod_end_offer() && !expecting)
		return 0;
	if (leaving)
		cw_add_field(&options, "leaving", "");
	if (returns)
		cw_add_field(&options, "returns", "");
	int may_stay = !leaving && (returns || (job.status && (options.stay || expecting)));
	give_up = cw_now() + (job.status == SIGKILL || may_stay ? FAILURE_SECONDS : SUCCESS_SECONDS);
	return report_end(0) == AGAIN;
}

/* Run the job of a pod that admission has wrapped. Returns the status that it would have had without us. */
static int serve_pod(void)
{
	int failure = 0; /* of a tree that has died with a peer: it stands unless a restore follows */

	cw_excuse_probes();
	cw_pod_begin_wait();
	while (!cw_pod_find_command(&options))
		await(-1, RETRY_MS);
	for (;;) {
		enum pod_start how = await_pods_job();

		if (how == POD_OVER || (how != POD_RESUME && failure && !options.is_excused))
			return failure && !options.is_excused ? failure : options.is_refused ? EXIT_REFUSED : 128 + SIGTERM;
		if (how != POD_RESUME) {
			failure = 0;
			start_in_pod(how);
		}
		if (cut_short || (early_notice && cw_now() < early_notice_came + RESTART_SECONDS))
			kill(getpid(), cut_short ?: early_notice);
		cw_end_excuse();
		supervise();
		cw_excuse_probes();
		int has_run = how != POD_RESUME || restored;
		int restore_was_cut_off = !has_run && job.status == NO_STATUS;
		job.status = job.status == NO_STATUS ? SIGKILL : job.status;
		saved = known = 0;
		int returns = WIFEXITED(job.status) && cw_pod_returns(&options);
		int stays = restore_was_cut_off || ended_for_restore(returns);
		if (moved)
			return 0;
		/* Our failure policy makes a Job wait for a deleted pod's exit, and take 0 for its success. Without that
		 * policy, the Job would have counted the pod as failed. */
		if (leaving && options.has_added_policy && !exit_code())
			return 128 + SIGTERM;
		/* Not 75: a PyTorchJob fails at a status below 128, and may take 0 for its success. But a handler that
		 * has chosen a status above 1 may count on a podFailurePolicy that names it. */
		if (leaving)
			return saved || stays || (returns && exit_code() <= 1) ? 128 + SIGTERM : exit_code();
		if (returns && !stays) /* its agent is away */
			return exit_code() ?: 128 + SIGTERM;
		if (!stays) {
			/* Only the agent can tell a failure from the loss of a peer. In doubt, saved work stays. */
			if (known || !job.status || !options.stay)
				cw_pod_note_end(&options);
			return exit_code();
		}
		if (cw_has_failed_probes()) /* the kubelet ends this container, so the next one gets the restore */
			return 128 + SIGTERM;
		if (has_run || known) {
			failure = saved ? 0 : exit_code();
			cw_pod_note_run(&options);
			cw_pod_begin_wait();
		}
	}
}

/* Nothing of ours stays in the container, so its signals, probes and exit status are as without us. */
static _Noreturn void execute_with_plugins(void)
{
	sigprocmask(SIG_BLOCK, NULL, &inherited_mask);
	cw_pod_begin_wait();
	while (!cw_pod_find_command(&options))
		usleep(RETRY_MS * 1000);
	execute_command();
}

int main(int argc, char **argv)
{
	sigset_t set;
	int code;

	if (argc > 1 && !strcmp(argv[1], "--probe"))
		return cw_probe(argc - 2, argv + 2);
	cw_read_options(&options, argc, argv);
	if (options.has_only_plugins)
		execute_with_plugins();
	if (options.pod)
		cw_release_terminal();
	signal(SIGCHLD, SIG_DFL);
	sigemptyset(&set);
	for (size_t i = 0; i < sizeof(watched) / sizeof(*watched); i++)
		sigaddset(&set, watched[i]);
	if (options.pod) /* its owner knows nothing of us, and may send any signal */
		sigfillset(&set);
	sigdelset(&set, SIGPIPE);
	signals = signalfd(-1, &set, SFD_CLOEXEC | SFD_NONBLOCK);
	sigaddset(&set, SIGPIPE);
	if (signals < 0 || sigprocmask(SIG_BLOCK, &set, &inherited_mask))
		fail("signals");
	if (getpid() != 1 && (front = cw_become_reaper(&set)) < 0)
		fail("fork");
	if (options.pod)
		return serve_pod();
	if (isatty(STDIN_FILENO) || isatty(STDOUT_FILENO) || isatty(STDERR_FILENO))
		cw_log("warning: a job that holds this terminal can't be saved.\n"
		       "Fix: start the container without one (-t, --pty, `tty: true`).");
	while ((code = serve()) == AGAIN && !cut_short)
		notice.open = 0;
	return code == AGAIN ? 128 + cut_short : code;
}
