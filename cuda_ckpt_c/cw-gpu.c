/* cw-gpu: checkpoints and restores the GPU state of CUDA processes.
 *
 *   cw-gpu driver                          the driver's version
 *   cw-gpu CALL [--limit MS] PID...        one call for each process, all at the same time:
 *                                          thread, state, lock, checkpoint, restore, unlock
 *   cw-gpu back [--limit MS] PID...        resume them from any state, even if stopped
 *   cw-gpu hold --log FILE PID[:THREAD]... a session, see session.h
 *
 * A session reads lines from stdin: STEP MS, where STEP is prepare, lock, checkpoint, open, close, restore or
 * back; `gpu OLD NEW` before the last two for each GPU that replaces another; `done`. If stdin closes without
 * `done`, its reader has died. We then resume the processes once the guard, named by `guard PID`, has exited.
 * The guard repairs what criu may have left, and leaves these processes stopped for us. After `half-made`
 * they are killed instead: an incomplete restore must not run.
 *
 * Each step, and each command, is answered with one line of JSON (docs/internals/gpu.md). Before that, a step
 * `waits` is reported each time a process has been stopped for the length of the limit. Exit status: 0 done,
 * 1 not done, 2 wrong usage.
 */
#define _GNU_SOURCE
#include "session.h"

#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { OK = 0, FAILED = 1, USAGE = 2 };

#define LIMIT_MS 60000
#define ALONE_MS 600000 /* for others to release the processes, and for the GPUs */

static const char *const CALLS[CW_CALLS] = { "prepare", "thread",  "state", "lock",
					     "checkpoint", "restore", "unlock" };
static const char *const STATES[] = { "running", "locked", "checkpointed", "failed", "checkpointing", "restoring" };
static const char *const OUTCOMES[] = { "done", "refused", "late", "crashed" };

static int usage(void)
{
	fprintf(stderr, "usage: cw-gpu driver | hold --log FILE PID[:THREAD]... |\n"
			"       {thread|state|lock|checkpoint|restore|unlock|back} [--limit MS] PID...\n");
	return USAGE;
}

static const char *state_name(int state)
{
	return state >= 0 && state < (int)(sizeof(STATES) / sizeof(*STATES)) ? STATES[state] : "unknown";
}

static void print_process(const struct cw_session *session, size_t i)
{
	const struct cw_gpu_process *process = &session->process[i];
	const struct cw_answer *failure = &process->failure;

	printf("%s{\"pid\": %d, \"thread\": %d, \"state\": \"%s\", \"stopped\": %s, \"outcome\": \"%s\"", i ? ", " : "",
	       session->worker[i].target, process->driver_thread, process->ended ? "ended" : state_name(process->state),
	       process->stopped ? "true" : "false", OUTCOMES[failure->outcome]);
	if (failure->outcome != CW_DONE) {
		const struct cw_request request = { .call = failure->call,
						    .pair_count = session->restore.pair_count };
		printf(", \"call\": \"%s\", \"result\": %d, \"name\": \"%s\"", CALLS[failure->call], failure->result,
		       failure->name);
		if (failure->result == CW_TOO_OLD)
			printf(", \"needs_driver\": %d", cw_cuda_needs(&request));
	}
	printf(", \"seconds\": {");
	for (int call = 0, some = 0; call < CW_CALLS; call++)
		if (process->seconds[call] > 0)
			printf("%s\"%s\": %.6f", some++ ? ", " : "", CALLS[call], process->seconds[call]);
	printf("}}");
}

static int report(const struct cw_session *session, const char *step, int bad)
{
	printf("{\"step\": \"%s\", \"ok\": %s, \"why\": \"%s\", \"processes\": [", step, bad ? "false" : "true",
	       session->why ? session->why : "");
	for (size_t i = 0; i < session->count; i++)
		print_process(session, i);
	printf("]}\n");
	fflush(stdout);
	return bad ? FAILED : OK;
}

static void waits(struct cw_session *session)
{
	report(session, "waits", 1);
}

static int parse_uuid(const char *text, uint8_t *uuid)
{
	int digits = 0;

	if (!strncmp(text, "GPU-", 4))
		text += 4;
	memset(uuid, 0, 16);
	for (; *text; text++) {
		const char *hex = "0123456789abcdef", *found = strchr(hex, *text | 0x20);
		if (*text == '-')
			continue;
		if (!found || digits == 32)
			return -1;
		uuid[digits / 2] = (uint8_t)(uuid[digits / 2] << 4 | (found - hex));
		digits++;
	}
	return digits == 32 ? 0 : -1;
}

static int add_pair(struct cw_request *restore, const char *old, const char *new)
{
	struct cw_gpu_pair *pair = &restore->pairs[restore->pair_count];

	if (restore->pair_count == CW_MAX_PAIRS || parse_uuid(old, pair->old_uuid) || parse_uuid(new, pair->new_uuid))
		return -1;
	restore->pair_count++;
	return 0;
}

static int step(struct cw_session *session, const char *name, int64_t limit_ms)
{
	static const struct {
		const char *name;
		int (*run)(struct cw_session *, int64_t);
	} steps[] = { { "prepare", cw_prepare }, { "lock", cw_lock },   { "checkpoint", cw_checkpoint },
		      { "open", cw_open },	 { "close", cw_close }, { "restore", cw_restore },
		      { "back", cw_back } };

	cw_step(session);
	for (size_t i = 0; i < sizeof(steps) / sizeof(*steps); i++)
		if (!strcmp(name, steps[i].name))
			return report(session, name, steps[i].run(session, limit_ms));
	session->why = "there is no such step";
	return report(session, "unknown", 1);
}

/* What to do if the reader dies. */
struct orphan_plan {
	pid_t guard;
	int half_made;
};

/* Returns whether the reader has said that it is done. */
static int serve_commands(struct cw_session *session, struct orphan_plan *orphan_plan)
{
	char line[256], first[64], second[64];
	long limit;

	while (fgets(line, sizeof(line), stdin)) {
		if (!strcmp(line, "done\n"))
			return 1;
		if (!strcmp(line, "half-made\n"))
			orphan_plan->half_made = 1;
		if (sscanf(line, "gpu %63s %63s", first, second) == 2) {
			if (add_pair(&session->restore, first, second))
				return 0;
		} else if (sscanf(line, "guard %ld", &limit) == 1) {
			orphan_plan->guard = (pid_t)limit;
		} else if (sscanf(line, "%63s %ld", first, &limit) == 2) {
			step(session, first, limit);
		}
	}
	return 0;
}

/* Even if the threads can't be held: there is no other way to continue. */
static void release_threads(struct cw_session *session)
{
	if (!cw_close(session, LIMIT_MS))
		return;
	for (size_t i = 0; i < session->count; i++)
		kill(session->worker[i].target, SIGCONT);
}

static int resume_without_reader(struct cw_session *session, pid_t guard)
{
	int64_t deadline = cw_now_ms() + ALONE_MS;

	while (guard && cw_task_state(guard, guard) && cw_now_ms() < deadline)
		cw_nap();
	if (guard)
		release_threads(session);
	return step(session, "back", ALONE_MS);
}

static int hold(struct cw_session *session, const char *log)
{
	struct orphan_plan orphan_plan = { 0 };

	/* Survive whatever kills the reader, and the loss of its terminal. */
	setsid();
	signal(SIGHUP, SIG_IGN);
	signal(SIGINT, SIG_IGN);
	signal(SIGTERM, SIG_IGN);
	printf("{\"step\": \"ready\", \"ok\": true}\n");
	fflush(stdout);
	if (serve_commands(session, &orphan_plan))
		return OK;
	if (orphan_plan.half_made) {
		for (size_t i = 0; i < session->count; i++)
			kill(session->worker[i].target, SIGKILL);
		return OK;
	}
	umask(077);
	/* If this fails, the work still happens, without a log. */
	FILE *unread = freopen(log, "ae", stdout);
	(void)unread;
	return resume_without_reader(session, orphan_plan.guard);
}

static int one_call(struct cw_session *session, const char *name, int64_t limit_ms)
{
	struct cw_request request = { .lock_ms = (uint32_t)limit_ms };

	cw_step(session);
	for (int call = CW_THREAD; call < CW_CALLS; call++) {
		if (strcmp(name, CALLS[call]))
			continue;
		request.call = (enum cw_driver_call)call;
		int bad = cw_call_all(session, &request, limit_ms + (call == CW_LOCK ? 2000 : 0));
		for (size_t i = 0; i < session->count; i++) {
			int value = session->worker[i].answer.value;
			if (session->why || session->process[i].failure.outcome != CW_DONE)
				continue;
			if (call == CW_STATE)
				session->process[i].state = value;
			else if (call == CW_THREAD)
				session->process[i].driver_thread = value;
		}
		return report(session, name, bad);
	}
	return usage();
}

static int driver(void)
{
	int version = cw_cuda_version();

	printf("{\"step\": \"driver\", \"ok\": %s, \"cuda\": %d}\n", version > 0 ? "true" : "false",
	       version > 0 ? version : 0);
	return version > 0 ? OK : FAILED;
}

int main(int argc, char **argv)
{
	struct cw_session session;
	const char *log = "/dev/null";
	long limit = LIMIT_MS;
	size_t count = 0;
	int at = 2;

	signal(SIGPIPE, SIG_IGN);
	/* The caller's value would hide GPUs that the processes use. */
	unsetenv("CUDA_VISIBLE_DEVICES");
	if (argc == 2 && !strcmp(argv[1], "driver"))
		return driver();
	if (argc > 4 && !strcmp(argv[2], "--log")) {
		log = argv[3];
		at = 4;
	} else if (argc > 4 && !strcmp(argv[2], "--limit")) {
		limit = atol(argv[3]);
		at = 4;
	}
	pid_t *pids = calloc((size_t)argc, sizeof(*pids)), *threads = calloc((size_t)argc, sizeof(*threads));
	if (!pids || !threads)
		return FAILED;
	for (; at < argc; at++, count++)
		if (sscanf(argv[at], "%d:%d", &pids[count], &threads[count]) < 1 || pids[count] <= 0)
			return usage();
	if (!count || limit <= 0)
		return usage();
	if (cw_session_begin(&session, count, pids, threads))
		return FAILED;
	session.waits = waits;
	int outcome;
	if (!strcmp(argv[1], "hold"))
		outcome = hold(&session, log);
	else if (!strcmp(argv[1], "back")) {
		release_threads(&session);
		outcome = step(&session, "back", limit);
	} else
		outcome = one_call(&session, argv[1], limit);
	cw_session_end(&session);
	free(pids);
	free(threads);
	return outcome;
}
