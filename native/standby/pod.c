/* The questions of a wrapped pod to the node's driver, which decides for all pods of a run.
 *
 * Invariant: a first start waits for no agent, and no silence of the driver lasts for ever, unless the command
 * may run only once, or must resume. The stop signal is never held past the last limit that we were told, whoever
 * dies or hangs.
 */
#define _GNU_SOURCE
#include "pod.h"

#include "../nccl_ckpt/wanted_plugins.h"
#include "jax.h"
#include "preload.h"

#include <errno.h>
#include <libgen.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

/* In seconds. The driver has just mounted our folder, so one that is silent is most likely being replaced. */
enum { DRIVER_AWAY = 120, ANSWER = 15, HURRIED_ANSWER = 3, AGENT_AWAY = 10, OFFER_AGAIN = 2, LONGEST_REST = 300 };
/* For so long the stop signal is held if nobody tells a limit: a third of the shortest notice of a spot node. */
enum { UNTOLD_LIMIT = 5 };
enum { ASK_AGAIN = 1 };

struct words {
	char **all; /* ended by NULL */
	size_t count;
};

static struct words variables;
static struct {
	enum pod_start answer;
	int is_unasked; /* the command has started without an answer, and the driver does not know yet */
	int has_run; /* a job has run in this container */
	double began, heard, next;
} start;
static struct {
	int agent, is_recorded, is_done, has_complained;
	double began, next, rest;
} offer = { .agent = -1 };
static struct {
	double came, next, agent_seen, delivered;
	double limit, grace; /* until when the signal may be held; for how long the job may run after it */
	int has_drivers_word, returns;
} stop;

static void append(struct words *list, const char *word)
{
	list->all = realloc(list->all, (list->count + 2) * sizeof(char *));
	if (!list->all || !(list->all[list->count++] = strdup(word)))
		exit(EXIT_ABORTED);
	list->all[list->count] = NULL;
}

static void clear(struct words *list)
{
	while (list->count)
		free(list->all[--list->count]);
}

static int is_readable(int fd, double seconds)
{
	return poll(&(struct pollfd){ .fd = fd, .events = POLLIN }, 1, (int)(seconds * 1000)) > 0;
}

/* Return the driver's answer, or "" if there is none. The `item`s before it replace what `items` holds. */
static const char *ask(const struct options *o, const char *question, int number, double seconds, struct words *items)
{
	int driver = cw_send_request_to(o->driver_socket, o, question, number);
	const char *answer = "";

	if (driver < 0) /* A security module does not change its mind. */
		return errno == EACCES ? "denied" : "";
	if (items)
		clear(items);
	for (char *word; !*answer && is_readable(driver, seconds) && (word = cw_receive(driver));) {
		if (items && !strncmp(word, "item ", 5)) {
			append(items, word + 5);
		} else if (items && items->count && !strncmp(word, "more ", 5)) {
			char **last = &items->all[items->count - 1], *shorter = *last;
			if (asprintf(last, "%s%s", shorter, word + 5) < 0)
				exit(EXIT_ABORTED);
			free(shorter);
		} else if (strncmp(word, "note ", 5)) {
			answer = word;
		}
	}
	close(driver);
	return answer;
}

/* For a question whose silence would count as a word on saved work. One failed request is no answer. */
static const char *ask_patiently(const struct options *o, const char *question)
{
	double deadline = cw_now() + ANSWER;

	for (;;) {
		double left = deadline - cw_now();
		const char *answer = ask(o, question, 0, left > 0 ? left : 0, NULL);
		if (*answer || cw_now() + ASK_AGAIN >= deadline)
			return answer;
		sleep(ASK_AGAIN);
	}
}

int cw_pod_find_command(struct options *o)
{
	static struct words command;

	if (o->needs_entry_point) {
		const char *answer = ask(o, "command", o->command[0] != NULL, ANSWER, &command);
		if (strcmp(answer, "command")) {
			if (!*answer && cw_now() < start.began + DRIVER_AWAY)
				return 0;
			cw_log("the node's driver does not tell this image's entry point.\n"
			       "Fix: give the pod a `command` or the label cw-snapshot/protect=false; see that driver's log.");
			exit(EXIT_ABORTED);
		}
		for (char **word = o->command; *word; word++)
			append(&command, *word);
		if (!command.count) {
			cw_log("neither the pod nor its image has a command");
			exit(127);
		}
		o->command = command.all;
	}
	cw_add_field(o, "withholds-exit", "");
	if (cw_may_use_jax(o->command[0]))
		cw_add_field(o, "has-jax", "");
	/* Only for display, so a long one may be cut. The other half is for the driver's options. */
	for (char **word = o->command; *word && o->size + strlen(*word) < MESSAGE / 2; word++)
		cw_add_field(o, "command", *word);
	o->own_size = o->size;
	return 1;
}

void cw_pod_begin_wait(void)
{
	start.answer = POD_UNDECIDED;
	start.began = start.heard = start.next = cw_now();
}

/* Each item is `--NAME=VALUE`, an option for the agent, or else a variable. */
static void apply(struct options *o, const struct words *items)
{
	o->size = o->own_size;
	o->stay = o->is_excused = 0;
	if (start.has_run)
		cw_add_field(o, "has-run", "");
	clear(&variables);
	for (size_t i = 0; i < items->count; i++) {
		char *item = items->all[i];
		if (strncmp(item, "--", 2)) {
			append(&variables, item);
			continue;
		}
		const char *name = strsep(&item, "=") + 2;
		cw_add_field(o, name, item ?: "");
		o->stay |= !strcmp(name, "stay");
		o->is_excused |= !strcmp(name, "excused");
		o->is_refused |= !strcmp(name, "refused");
		o->has_added_policy |= !strcmp(name, "added-policy");
	}
}

void cw_pod_note_run(struct options *o)
{
	if (!start.has_run)
		cw_add_field(o, "has-run", "");
	start.has_run = 1;
}

enum pod_start cw_pod_start(struct options *o)
{
	static const char *const names[] = { "wait", "run", "plain", "exec", "resume", "over" };
	static struct words items;
	char name[8] = "";
	double rest = 0;

	if ((start.answer != POD_UNDECIDED && start.answer != POD_RESUME) || cw_now() < start.next)
		return start.answer;
	sscanf(ask(o, "start", (int)(cw_now() - start.began), ANSWER, &items), "%7s %lf", name, &rest);
	start.next = cw_now() + rest;
	if (!strcmp(name, "denied")) {
		if (o->must_resume) {
			cw_log("this pod can't resume its snapshot, because a security module denies it the socket of the "
			       "node's driver.\nFix: tell an administrator, or run it on another node.");
			exit(EXIT_REFUSED);
		}
		strcpy(name, "plain");
	}
	for (enum pod_start answer = POD_UNDECIDED; answer <= POD_OVER; answer++) {
		if (strcmp(name, names[answer]))
			continue;
		start.heard = cw_now();
		if (answer != POD_UNDECIDED)
			apply(o, &items);
		return start.answer = answer;
	}
	if (o->must_resume) {
		if (cw_now() > start.heard + DRIVER_AWAY) {
			cw_log("the node's driver does not answer. This pod must resume a snapshot, so it goes on waiting");
			start.heard = cw_now();
		}
		return start.answer;
	}
	/* A pod that belongs to a run has saved work, and only the driver can give that up for all ranks. */
	if (o->size == o->own_size && !o->needs_drivers_word && cw_now() > start.heard + DRIVER_AWAY) {
		cw_log("the node's driver does not say whether this job has a snapshot. The job starts unprotected");
		start.answer = POD_PLAIN;
		start.is_unasked = 1;
	}
	return start.answer;
}

int cw_pod_start_rest_ms(int longest)
{
	double left = (start.next - cw_now()) * 1000;
	return left > 0 && left < longest ? (int)left + 1 : longest;
}

void cw_pod_set_variables(void)
{
	for (size_t i = 0; i < variables.count; i++)
		putenv(variables.all[i]);
}

void cw_pod_add_nccl_plugins(const struct options *o)
{
	char link[PATH_MAX + 32], build[PATH_MAX];
	const char *plugins = getenv(CW_PLUGINS_VARIABLE);

	if (!o->pod || !plugins || !*plugins || getenv("CWSNAP_NCCL_OFFER") || cw_has_only_amd_gpus())
		return;
	/* An upgrade moves the link. The library must still find the plugins of its own build beside it. */
	snprintf(link, sizeof(link), "%s/builds/current", dirname(strdupa(o->socket)));
	/* Without a shell, nothing shows whether the image's programs can load it. */
	if (realpath(link, build) && !access("/bin/sh", X_OK) && cw_preload_nccl_library(build))
		setenv(CW_NO_TAKES_VARIABLE, "1", 1);
}

static void read_agents_answer(void)
{
	char *word = cw_receive_quietly(offer.agent); /* a job's output stays its own */

	if (word) {
		offer.is_recorded |= !strcmp(word, "recorded");
		offer.is_done |= !strcmp(word, "done");
		offer.has_complained = 1; /* an agent that answers says itself what is wrong */
		return;
	}
	close(offer.agent);
	offer.agent = -1;
	/* Each offer costs the agent a process. */
	offer.rest = offer.rest < LONGEST_REST / 2 ? 2 * offer.rest + OFFER_AGAIN : LONGEST_REST;
	offer.next = cw_now() + offer.rest;
}

void cw_pod_offer(struct options *o, pid_t child)
{
	if (start.is_unasked && cw_now() > start.next) { /* or a later pod would go back to the old snapshot */
		start.is_unasked = !*ask(o, "started", 0, HURRIED_ANSWER, NULL);
		start.next = cw_now() + ANSWER;
	}
	if (start.answer != POD_RUN || !child)
		return;
	offer.began = offer.began ?: cw_now();
	while (offer.agent >= 0 && is_readable(offer.agent, 0))
		read_agents_answer();
	if (offer.is_done || stop.came)
		return;
	if (offer.agent < 0 && cw_now() >= offer.next) {
		offer.agent = cw_send_request(o, "adopt", child);
		offer.next = cw_now() + OFFER_AGAIN;
	}
	double patience = offer.agent < 0 ? AGENT_AWAY : DRIVER_AWAY;
	if (!offer.has_complained && cw_now() > offer.began + patience) {
		offer.has_complained = 1;
		ask(o, "no-agent", 0, 0, NULL);
	}
}

int cw_pod_end_offer(void)
{
	while (offer.agent >= 0 && is_readable(offer.agent, 0))
		read_agents_answer();
	int is_recorded = offer.is_recorded;
	if (offer.agent >= 0)
		close(offer.agent);
	memset(&offer, 0, sizeof(offer));
	offer.agent = -1;
	return is_recorded;
}

static int is_protected(void)
{
	return start.answer != POD_PLAIN && (start.answer != POD_RUN || offer.is_recorded);
}

int cw_pod_holds_signal(struct options *o, int number, int has_agent)
{
	char word[8] = "", text[8];
	double rest = 1, limit;

	if (!stop.came) {
		stop.came = stop.agent_seen = cw_now();
		stop.limit = stop.came + UNTOLD_LIMIT;
		snprintf(text, sizeof(text), "%d", number);
		cw_add_field(o, "signal", text);
	}
	if (has_agent)
		stop.agent_seen = cw_now();
	double asked = cw_now(), left = stop.limit - asked;
	if (stop.delivered || !is_protected() || left <= 0 || asked > stop.agent_seen + AGENT_AWAY)
		return 0;
	if (asked < stop.next)
		return 1;
	const char *answer = ask(o, "term", (int)(asked - stop.came), left < HURRIED_ANSWER ? left : HURRIED_ANSWER, NULL);
	if (sscanf(answer, "%7s %lf %lf %lf", word, &rest, &limit, &stop.grace) == 4) {
		stop.limit = cw_now() + limit;
		stop.has_drivers_word = 1;
		stop.returns = strcmp(word, "pass") != 0;
	}
	stop.next = cw_now() + rest;
	/* Without an answer the agent may still save the job, and a save too many does no harm. */
	return (!*word || !strcmp(word, "hold")) && cw_now() < stop.limit;
}

void cw_pod_note_agents_limit(double seconds)
{
	if (stop.came && !stop.has_drivers_word) /* only the driver knows the pod's deadline */
		stop.limit = cw_now() + seconds;
}

int cw_pod_rest_ms(int longest)
{
	if (!stop.came || stop.delivered)
		return longest;
	double left = ((stop.next < stop.limit ? stop.next : stop.limit) - cw_now()) * 1000;
	return left < 0 ? 0 : left < longest ? (int)left + 1 : longest;
}

int cw_pod_returns(struct options *o)
{
	/* Without a signal of its own, the job may have been told to stop by a rank that has got one. */
	if (!is_protected() || !(stop.delivered || o->stay))
		return 0;
	const char *answer = stop.delivered ? ask(o, "exit", 0, HURRIED_ANSWER, NULL) : ask_patiently(o, "exit");
	if (*answer)
		return !strcmp(answer, "return");
	/* If nobody has told us, saved work stays: a handler's 0 would complete the run for good. A peer's handler
	 * may have ended the job while we still held its signal. */
	return (stop.came || stop.delivered) && (stop.returns || !stop.has_drivers_word);
}

void cw_pod_note_delivery(void)
{
	if (stop.delivered)
		return;
	stop.delivered = cw_now();
	memfd_create("cw-terminating", MFD_CLOEXEC); /* coordinator/node/jobs/pod_refusals.py looks for it */
}

int cw_pod_is_overdue(const struct options *o)
{
	return stop.delivered && cw_now() > stop.delivered + (stop.grace ?: o->own_grace);
}

void cw_pod_note_end(struct options *o)
{
	if (start.answer != POD_PLAIN)
		ask_patiently(o, "ended");
}
