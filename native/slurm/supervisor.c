/* Starts a task or waits for its restore, passes signals on to it, and holds the signal of a notice:
 * a preemption's SIGTERM, or the job's own, which it has asked for with --signal.
 * While the agent wants the job requeued, it also withholds the task's exit, or the batch script would go on.
 *
 * Invariant: no step mixes resumed and new tasks. A restore needs the tether of every task, so a task that has
 * closed its tether unused may start anew on its own. One that has had a tree starts anew only when the agent
 * says that all do.
 *
 * A gang's server may run its command *afresh* while it waits, since the batch script may wait for it in turn.
 * The agent kills that command before the restore, and we then go on waiting.
 */
#define _GNU_SOURCE
#include "own_signal.h"
#include "task.h"

#include <fcntl.h>
#include <math.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define AGENT_SOCKET "/slurm.sock"

enum { PROTOCOL = 1, MESSAGE = 4096, PIDFD_OPEN = 434 };

/* In seconds. */
#define BETWEEN_QUESTIONS 0.5
#define UNTIL_RECEIPT 2.0
#define UNTIL_ANSWER 15.0
#define AGENTS_RESTART 10.0 /* what it has told us to hold stays held so long without it */
#define SUSPENSION 2.0 /* a poll that ends so much too late */
#define AFTER_AGENTS_LIMIT 5.0 /* so that a working agent decides, and records that */

/* The first two bytes of the memfd in which the agent reads about us (records/slurm/local_tasks.py). */
enum { OUR_STATE, AGENTS_MARK };
enum { WAITING = 'w', AFRESH = 'f', STARTED = 's', RESTORED = 'r', TERMINATING = 't', EXITED = 'e' };
enum { UNKNOWN = '-', JUDGED = 'J', SAVED = 'S', EXCHANGED = 'X' };

static const struct task *task;
static int facts = -1;
static int signal_count = -1; /* a memfd that grows with each signal */
static char state;
static pid_t child;
static int tether[2] = { -1, -1 }; /* ours, and the end that the agent gives to a cw-init */
static int init = -1; /* a pidfd, while a cw-init has the tether */
static int has_had_tree;
static int is_afresh; /* we wait, and `child` runs meanwhile; or it has ended, with `exit_status` */
static int is_init_hidden; /* it is outside our pid namespace, and `init` is no pidfd */
static int containers = -1; /* the listener for inner cw-tasks */
static unsigned waiting_container; /* the number of the one that may resume */
static int is_saved, has_gpus;
static int jobs_signal; /* that of --signal, if it may be a notice for this task; else 0 */
static int held; /* the signal that we hold back: SIGTERM, `jobs_signal` or 0 */
static int is_deferred; /* `jobs_signal` has come, and waits for a held SIGTERM or for the restore */
static int has_passed_term; /* or `jobs_signal` as a notice */
static int slurms_terms; /* how many SIGTERMs and other notices Slurm has sent; the second ends the job */
static int has_agent; /* it has received a question about the first of them */
static int has_asked; /* not about a SIGTERM for the whole step, which is never held */
static int holds_exit, exit_status;
static sigset_t sent_to_group; /* these signals will come from the front too */
static double began, give_up, hold_until;
static double term_limit = INFINITY; /* the held signal is delivered then, whatever has become of the agent */
static struct {
	int agent; /* the connection, while a question is open */
	double due; /* of its answer, or else of the next question */
} question = { .agent = -1 };

static double now(void)
{
	struct timespec time;

	clock_gettime(CLOCK_MONOTONIC, &time);
	return (double)time.tv_sec + (double)time.tv_nsec / 1e9;
}

static void close_fd(int *fd)
{
	if (*fd >= 0)
		close(*fd);
	*fd = -1;
}

static void tell_owner(const char *text)
{
	if (*text && !task->rank)
		dprintf(STDERR_FILENO, "cw-snapshot: %s\n", text);
}

/* -- the agent ------------------------------------------------------------------------------------------ */

static void publish_jobs_signal(void)
{
	char name[64];
	int number, seconds, is_for_script;

	if (task->container || sscanf(cw_variable(CW_SIGNAL_VARIABLE), "%d %d %d", &number, &seconds, &is_for_script) < 3)
		return;
	/* Slurm sends SIGCONT for other purposes too, and we can't hold the others. */
	if (number == SIGCONT || number == SIGCHLD || number == SIGSTOP || number == SIGKILL)
		return;
	/* Slurm sends it either to the script or to the steps. But a script may pass it on to them. */
	if (task->is_batch && !is_for_script)
		return;
	jobs_signal = number;
	snprintf(name, sizeof(name), "cw-task-own-signal %d %d %d", number, seconds, is_for_script);
	memfd_create(name, MFD_CLOEXEC);
}

static void publish_facts(int has_gpu_variables)
{
	char name[CW_STAMP_BYTES + 30];

	memfd_create("cw-task-withholds-exit", MFD_CLOEXEC);
	publish_jobs_signal();
	signal_count = memfd_create("cw-task-signals", MFD_CLOEXEC);
	/* Its ctime is when the task began, by the clock of files (snapshot/runtimes/slurm_tasks.py). */
	snprintf(name, sizeof(name), "cw-task-start %u %s", task->container, task->image);
	memfd_create(name, MFD_CLOEXEC);
	facts = memfd_create("cw-task", MFD_CLOEXEC);
	dprintf(facts, "%c%c %d %u %u %u %d %d %.0f %s%c", UNKNOWN, UNKNOWN, PROTOCOL, task->restarts, task->rank, task->size,
		tether[1], has_gpu_variables, task->wait, task->choice, '\0');
	for (char **word = task->command; *word; word++)
		dprintf(facts, "%s%c", *word, '\0');
}

static void set_state(char new_state)
{
	char shown = has_passed_term && new_state != EXITED ? TERMINATING : new_state;

	if (shown == WAITING && is_afresh)
		shown = child ? AFRESH : EXITED;
	state = new_state;
	if (pwrite(facts, &shown, 1, OUR_STATE) != 1)
		close_fd(&facts); /* the agent then takes us for an unprotected task */
}

/* A task that fails soon after a take is not taken for harmed if it has had a signal since. */
static void count_signal(int number)
{
	if (number != SIGCONT && number != SIGCHLD)
		dprintf(signal_count, "s");
}

static char agents_mark(void)
{
	char mark;

	return pread(facts, &mark, 1, AGENTS_MARK) == 1 ? mark : UNKNOWN;
}

/* Send `WORD NUMBER`, and return the connection; -1 if no agent listens. */
static int ask(const char *word, int number)
{
	struct sockaddr_un address = { AF_UNIX, AGENT_FOLDER AGENT_SOCKET };
	int agent = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);

	if (task->container)
		strcpy(address.sun_path, INNER_AGENT_FOLDER AGENT_SOCKET);
	if (connect(agent, (struct sockaddr *)&address, sizeof(address)) || dprintf(agent, "%s %d", word, number) < 0)
		close_fd(&agent);
	return agent;
}

/* -- the task ------------------------------------------------------------------------------------------- */

/* Give the script the names of the job that it resumes. `name` is NUMBER, or NUMBER,ARRAY,TASK. */
static void take_first_name(char *name)
{
	setenv(REAL_JOB_VARIABLE, cw_variable("SLURM_JOB_ID"), 1);
	setenv(FIRST_JOB_VARIABLE, strsep(&name, ","), 1);
	name ? setenv("SLURM_ARRAY_JOB_ID", strsep(&name, ","), 1) : unsetenv("SLURM_ARRAY_JOB_ID");
	name ? setenv("SLURM_ARRAY_TASK_ID", name, 1) : unsetenv("SLURM_ARRAY_TASK_ID");
}

static void launch(void)
{
	int started[2] = { -1, -1 };
	char nothing;

	is_deferred = 0; /* it would kill a command that has had no time to set up its handler */
	memfd_create("cw-task-launch", MFD_CLOEXEC); /* the agent reads its ctime */
	int hides_front = !getppid() && !task->container; /* in a resumed script's pid namespace */
	if (pipe2(started, O_CLOEXEC) || (child = fork()) < 0)
		cw_execute(task);
	if (!child) {
		char *pid;
		if (hides_front && asprintf(&pid, "%d", getpid()) > 0)
			setenv("SLURM_TASK_PID", pid, 1);
		if (getenv(FIRST_JOB_VARIABLE)) {
			setenv("SLURM_JOB_ID", getenv(FIRST_JOB_VARIABLE), 1);
			setenv("SLURM_JOBID", getenv(FIRST_JOB_VARIABLE), 1);
		}
		setsid();
		cw_execute(task);
	}
	/* Wait for the exec. Until then there is no process group to signal, and nothing to take. */
	close(started[1]);
	if (read(started[0], &nothing, 1) <= 0)
		close(started[0]);
}

static void start_afresh(void)
{
	if (is_afresh || has_had_tree || has_passed_term)
		return;
	/* Show the state before reading the mark. The agent does the reverse, so one of us sees the other. */
	set_state(AFRESH);
	is_afresh = agents_mark() != EXCHANGED;
	if (is_afresh)
		launch();
	set_state(WAITING);
}

/* A script first lets the agent tell its owner of unfinished work. If that was to be resumed, the job fails. */
static _Noreturn void end_task(int status)
{
	int is_asked = task->is_batch && !task->container && (has_agent || !has_asked);
	struct pollfd agent = { .fd = is_asked ? ask("over", status) : -1, .events = POLLIN };
	char answer[MESSAGE] = "";

	if (agent.fd >= 0 && poll(&agent, 1, (int)(UNTIL_RECEIPT * 1000)) > 0 && recv(agent.fd, answer, sizeof(answer) - 1, 0) > 0 &&
	    poll(&agent, 1, (int)(UNTIL_ANSWER * 1000)) > 0) {
		memset(answer, 0, sizeof(answer));
		recv(agent.fd, answer, sizeof(answer) - 1, 0);
		sscanf(answer, "finished %d", &status);
	}
	cw_end_with(status);
}

static void on_end(int status)
{
	child = 0;
	/* Whether that ends the task is not decided yet. */
	if (is_afresh && !has_passed_term) {
		exit_status = status;
		set_state(WAITING);
		return;
	}
	/* If a saved task exited, the batch script would run its next line. Slurm ends us at the requeue. */
	is_saved = status == SIGKILL && agents_mark() == SAVED;
	if (state == RESTORED || agents_mark() != UNKNOWN) {
		/* The agent must find us alive, and hangs up when it has recorded the end. */
		struct pollfd agent = { .fd = ask(has_passed_term ? "terminated" : "ended", status), .events = POLLRDHUP };
		if (agent.fd >= 0)
			poll(&agent, 1, (int)(UNTIL_RECEIPT * 1000));
		close_fd(&agent.fd);
	}
	/* A task may have failed because of its restore, or because a take has made the GPU's driver end it.
	 * A script may have failed because of the restore of a step, and Slurm may requeue even one that has succeeded. */
	int is_requeued_script = task->is_batch && !task->container && task->restarts > 0;
	int may_be_our_fault = status && (state == RESTORED || (has_gpus && agents_mark() != UNKNOWN));
	int may_be_nodes_fault = status && agents_mark() == JUDGED; /* the agent has answered `ended` so */
	int may_return = slurms_terms ? slurms_terms == 1 && has_agent : may_be_our_fault || may_be_nodes_fault || is_requeued_script;
	if (!is_saved && !may_return)
		end_task(status);
	holds_exit = !is_saved;
	exit_status = status;
	held = 0;
	close_fd(&question.agent);
	question.due = 0;
}

/* From now on the task is one that has started from the top. */
static void start(void)
{
	int has_command = is_afresh && (child || agents_mark() != EXCHANGED);

	close_fd(&tether[0]);
	close_fd(&tether[1]);
	close_fd(&init);
	is_afresh = 0;
	if (!has_command)
		launch();
	set_state(STARTED);
	if (!child)
		on_end(exit_status);
}

static void pass_on(int number, int to_group)
{
	count_signal(number);
	has_passed_term |= number == SIGTERM;
	set_state(state); /* before the signal, so that a take which has saved the signal sees this */
	if (child) {
		kill(to_group ? -child : child, number);
	} else if (init >= 0) {
		dprintf(tether[0], "%s %d", to_group ? "group" : "signal", number);
	} else if (number == SIGTERM || number == SIGINT || number == SIGHUP) {
		if (!task->is_batch)
			sleep(1); /* the batch script must get its own SIGTERM first */
		cw_end_with(number);
	}
}

/* Read what cw-init has sent (init_container.h). */
static void read_tether(void)
{
	union {
		struct cmsghdr head;
		char room[CMSG_SPACE(sizeof(struct ucred))];
	} sender;

	for (;;) {
		char text[32] = "";
		struct iovec part = { text, sizeof(text) - 1 };
		struct msghdr message = { .msg_iov = &part, .msg_iovlen = 1, .msg_control = &sender, .msg_controllen = sizeof(sender) };
		struct ucred from;
		int code, number;

		ssize_t size = recvmsg(tether[0], &message, MSG_DONTWAIT);
		if (!size && is_init_hidden) {
			close_fd(&init);
			close_fd(&tether[0]);
		}
		if (size <= 0)
			return;
		close_fd(&init);
		if (sscanf(text, "exit %d %d", &code, &number) != 2) {
			memcpy(&from, CMSG_DATA(&sender.head), sizeof(from));
			is_init_hidden = !from.pid;
			init = is_init_hidden ? eventfd(0, EFD_CLOEXEC) : (int)syscall(PIDFD_OPEN, from.pid, 0);
			has_had_tree = 1;
		} else if (state == RESTORED || number != SIGKILL || agents_mark() == SAVED) {
			/* Otherwise a restore was aborted, and another may follow. */
			set_state(RESTORED);
			on_end(number ? number : code << 8);
		}
	}
}

/* -- events --------------------------------------------------------------------------------------------- */

static void on_own_signal(int signals)
{
	struct signalfd_siginfo info;
	int status;

	if (read(signals, &info, sizeof(info)) != sizeof(info))
		return;
	if ((pid_t)info.ssi_pid == task->step_daemon && !task->container) {
		sigaddset(&sent_to_group, (int)info.ssi_signo);
		pass_on((int)info.ssi_signo, 1);
	}
	for (pid_t pid; (pid = waitpid(-1, &status, WNOHANG | __WALL)) > 0;)
		if (pid == child)
			on_end(status);
}

static void hold(int number)
{
	count_signal(number);
	slurms_terms++;
	has_asked = 1;
	held = number;
	/* After its own signal, a task asks only so that the agent learns of the job's end. */
	if (jobs_signal && has_passed_term)
		term_limit = now() + UNTIL_RECEIPT;
	close_fd(&question.agent);
	question.due = 0;
}

/* Deliver the held signal. Unless the agent has said otherwise, the task may be shutting down from now on. */
static void release(int is_notice)
{
	int number = held;

	held = 0;
	close_fd(&question.agent);
	question.due = 0; /* a waiting task need not wait for the answer that it has just given up */
	int is_too_early = number != SIGTERM && state == WAITING;
	if (is_notice && !is_too_early)
		has_passed_term = 1;
	else
		slurms_terms = has_agent = has_asked = 0;
	if (is_too_early)
		is_deferred = 1;
	else
		pass_on(number, 0);
}

/* Only the first can be a notice. Any other is a person's, or the script has passed on its own. */
static void on_jobs_signal(void)
{
	is_deferred = held == SIGTERM;
	if (held || is_saved || holds_exit)
		return;
	slurms_terms ? pass_on(jobs_signal, 0) : hold(jobs_signal);
}

static void on_slurms_term(void)
{
	if (held && held != SIGTERM)
		release(1);
	if (!held && !is_saved && !holds_exit) {
		hold(SIGTERM);
		return;
	}
	/* `scancel`, or the end of the grace time. */
	slurms_terms++;
	held ? release(1) : pass_on(SIGTERM, 0);
}

static void on_fronts_signal(int front)
{
	struct signalfd_siginfo info;

	if (read(front, &info, sizeof(info)) != sizeof(info)) {
		pass_on(SIGKILL, task->container != 0);
		_exit(EXIT_FAILURE);
	}
	int number = (int)info.ssi_signo, is_slurms = (pid_t)info.ssi_pid == task->step_daemon;
	if (task->container) {
		/* The outer one has held Slurm's SIGTERM. Any sender but Apptainer has signalled the process group. */
		pass_on(number, !is_slurms);
		return;
	}
	if (is_slurms && sigismember(&sent_to_group, number)) {
		slurms_terms += number == SIGTERM;
		sigdelset(&sent_to_group, number);
	} else if (is_slurms && number == SIGTERM) {
		on_slurms_term();
	} else if (is_slurms && number == jobs_signal) {
		on_jobs_signal();
	} else {
		pass_on(number, 0);
	}
}

static _Noreturn void fail(void)
{
	dprintf(STDERR_FILENO, "cw-snapshot: an agent has failed while it resumed this step. Task %u is not started anew, "
			       "because others may have resumed\n", task->rank);
	_exit(EXIT_FAILURE);
}

static void give_up_waiting(void)
{
	const char *array = cw_variable("SLURM_ARRAY_JOB_ID");
	char job[64], line[512];

	shutdown(tether[0], SHUT_RDWR);
	read_tether();
	if (has_had_tree)
		fail();
	if (cw_must_resume(task)) {
		dprintf(STDERR_FILENO, REFUSAL, cw_must_resume(task), "a node's agent, the cluster store or the repository does not answer");
		_exit(EXIT_FAILURE);
	}
	/* As coordinator/records/slurm/starts_anew.py words it. The policy runner counts this start. */
	snprintf(job, sizeof(job), "%s%s%s", array, *array ? "_" : "", cw_variable(*array ? "SLURM_ARRAY_TASK_ID" : "SLURM_JOB_ID"));
	snprintf(line, sizeof(line),
		 "starting from the top, because the node's agent or the cluster store does not answer; snapshots are kept. "
		 "To go back to one that `cw-snapshot list %s` shows: scancel %s; sbatch --snapshot-from=%s@SNAPSHOT SCRIPT",
		 job, job, job);
	tell_owner(line);
	start();
}

/* `answer` is empty if the agent is away, or has not answered in time. */
static void on_answer(char *answer)
{
	char *word = strsep(&answer, " ");

	has_agent |= held && *word; /* a receipt will do: if Slurm fails the agent now, a save may yet follow */
	if (!strcmp(word, "received")) {
		if (give_up < began + task->wait + AFTER_AGENTS_LIMIT)
			give_up = began + task->wait + AFTER_AGENTS_LIMIT;
		question.due = now() + UNTIL_ANSWER;
		return;
	}
	close_fd(&question.agent);
	question.due = now() + BETWEEN_QUESTIONS;
	if (held || holds_exit) {
		if (answer && !strcmp(word, "pass")) /* the task is saved, so its exit must not end the job */
			hold_until = now() + atof(answer);
		if (!strcmp(word, "hold")) {
			term_limit = answer ? now() + atof(answer) : term_limit;
			if (hold_until < now() + AGENTS_RESTART)
				hold_until = now() + AGENTS_RESTART;
			set_state(holds_exit ? EXITED : state);
		} else if (*word || now() > hold_until) {
			holds_exit ? end_task(exit_status) : release(strcmp(word, "plain"));
		}
	} else if (!strcmp(word, "restoring") || !strcmp(word, "afresh")) {
		give_up = now() + task->wait + AFTER_AGENTS_LIMIT;
		if (!strcmp(word, "afresh"))
			start_afresh();
	} else if (!strcmp(word, "restored")) {
		tell_owner(answer ?: "");
		set_state(RESTORED);
		if (is_init_hidden) /* so that the tether ends with cw-init */
			close_fd(&tether[1]);
	} else if (!strcmp(word, "enter") && answer) {
		waiting_container = (unsigned)atoi(strsep(&answer, " "));
		if (answer)
			take_first_name(answer);
		start();
	} else if (!strcmp(word, "fail")) {
		fail();
	} else if (!strcmp(word, "finished") && answer) {
		int status = atoi(strsep(&answer, " "));
		tell_owner(answer ?: "");
		cw_end_with(status);
	} else if ((!strcmp(word, "start") || !strcmp(word, "start-as")) && answer) {
		if (!strcmp(word, "start-as"))
			take_first_name(strsep(&answer, " "));
		char *steps = strsep(&answer, " ") ?: "-";
		if (strcmp(steps, "-"))
			setenv(STEPS_VARIABLE, steps, 1);
		tell_owner(answer ?: "");
		start();
	} else if (init < 0 && now() > give_up) {
		give_up_waiting();
	}
}

static int has_question(void)
{
	return held || holds_exit || state == WAITING;
}

static double next_event(void)
{
	return held && term_limit < question.due ? term_limit : question.due;
}

static void keep_asking(int has_answer)
{
	char answer[MESSAGE] = "";

	if (held && !has_answer && now() >= term_limit) {
		release(1);
		return;
	}
	if (!has_answer && now() < question.due)
		return;
	if (question.agent < 0) {
		const char *word = !held ? "begin" : held == SIGTERM ? "term" : "signal";
		question.agent = holds_exit ? ask("exit", exit_status) : ask(word, (int)(now() - began));
		question.due = now() + UNTIL_RECEIPT;
		if (question.agent >= 0)
			return;
	}
	recv(question.agent, answer, sizeof(answer) - 1, MSG_DONTWAIT);
	on_answer(answer);
}

/* We are stopped while Slurm suspends the job, and that time is no part of our wait. */
static void excuse_suspension(double expected)
{
	double overslept = now() - expected;

	if (state == WAITING && overslept > SUSPENSION) {
		began += overslept;
		give_up += overslept;
	}
}

static int may_resume(void)
{
	char step[32];

	if (task->container)
		return task->inner_waits;
	snprintf(step, sizeof(step), ",%s,", cw_variable("SLURM_STEP_ID"));
	return task->is_batch ? task->restarts > 0 || getenv(REQUEST_VARIABLE) : strstr(cw_variable(STEPS_VARIABLE), step) != NULL;
}

void cw_supervise(const struct task *given, int front, int signals)
{
	enum { OWN_SIGNAL, FRONT, TETHER, INIT, CONTAINER, AGENT, SOURCES };

	task = given;
	began = now();
	/* The owner of a new job is to hear at once that no agent is there to resume it. */
	int is_new_job = task->is_batch && !task->container && !task->restarts;
	give_up = began + (is_new_job ? AGENTS_RESTART : task->wait + AFTER_AGENTS_LIMIT);
	/* By this name a take knows that our other children are the task's orphans. */
	prctl(PR_SET_NAME, "cw-reaper");
	prctl(PR_SET_CHILD_SUBREAPER, 1);
	int waits = may_resume() && !socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, tether) &&
		    !setsockopt(tether[0], SOL_SOCKET, SO_PASSCRED, &(int){ 1 }, sizeof(int));
	has_gpus = cw_set_variables(task);
	cw_add_hook(task);
	if (task->container)
		setpgid(0, 0); /* we must outlast a SIGKILL for the group, to pass it on */
	else
		containers = cw_await_containers(task);
	publish_facts(has_gpus);
	waits ? set_state(WAITING) : start();
	for (;;) {
		struct pollfd ready[SOURCES] = { { signals, POLLIN, 0 }, { front, POLLIN, 0 }, { tether[0], POLLIN, 0 },
						 { init, POLLIN, 0 }, { containers, POLLIN, 0 }, { question.agent, POLLIN, 0 } };
		double polled_at = now(), left = next_event() - polled_at;

		poll(ready, SOURCES, !has_question() ? -1 : left > 0 ? (int)(left * 1000) + 1 : 0);
		excuse_suspension(polled_at + (left > 0 ? left : 0));
		/* One at a time, in this order. The kernel signals the youngest of a group first. */
		if (ready[OWN_SIGNAL].revents)
			on_own_signal(signals);
		else if (ready[FRONT].revents)
			on_fronts_signal(front);
		else if (ready[TETHER].revents)
			read_tether();
		else if (ready[INIT].revents)
			close_fd(&init);
		else if (has_question())
			keep_asking(ready[AGENT].revents);
		if (is_afresh && !child && !holds_exit && agents_mark() == EXCHANGED) {
			is_afresh = 0;
			set_state(WAITING);
		}
		if (is_deferred && !held && state != WAITING)
			on_jobs_signal();
		/* Any user can connect, and must not keep us from the rest. */
		if (ready[CONTAINER].revents)
			cw_answer_container(task, containers, waiting_container);
		if (state == RESTORED && init < 0 && !is_saved && !holds_exit) {
			read_tether();
			if (init < 0 && !is_saved && !holds_exit)
				on_end(SIGKILL); /* its cw-init was killed */
		}
	}
}
