/* cw-call: makes stopped threads run system calls that act only on their caller (snapshot/kernel/injected_calls.py).
 *
 * argument: the inode of the threads' pid namespace.
 * stdin: TID CODE NUMBER POINTER, 5 arguments and 16 words of data, for each call. CODE is private, readable
 * code of the process; argument number POINTER becomes the address of the data, which the call may only read.
 * stdout: a line for each call that failed and changed nothing. The exit status is 1 if a thread may be harmed.
 *
 * The threads stay stopped, as in rewind_stopped.c.
 */
#define _GNU_SOURCE
#include "../base/inject.h"
#include "../base/tasks.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>

enum { ARGUMENTS = 5, WORDS = 1 + 16 };

struct request {
	struct cw_call call;
	pid_t tid;
	uint64_t code;
	uint64_t word[WORDS]; /* what goes to CODE: the stub, then the data */
};

static void must(long failed, const char *what)
{
	if (failed) {
		fprintf(stderr, "cw-call: %s failed\n", what);
		exit(1);
	}
}

static void poke(const struct request *r, const uint64_t *word)
{
	for (int i = 0; i < WORDS; i++)
		must(ptrace(PTRACE_POKETEXT, r->tid, r->code + i * sizeof(*word), word[i]), "writing code");
}

/* Returns 0 or an errno. */
static int call_in_thread(struct request *r)
{
	const uint64_t all_signals = ~0ull;
	struct cw_call *call = &r->call;
	struct user_regs_struct regs;
	uint64_t blocked, saved[WORDS];

	errno = 0;
	for (int i = 0; i < WORDS && !errno; i++)
		saved[i] = (uint64_t)ptrace(PTRACE_PEEKTEXT, r->tid, r->code + i * sizeof(*saved), NULL);
	if (errno || cw_get_regs(r->tid, &regs) || ptrace(PTRACE_GETSIGMASK, r->tid, sizeof(blocked), &blocked) ||
	    ptrace(PTRACE_SETOPTIONS, r->tid, NULL, CW_INJECT_OPTIONS | PTRACE_O_EXITKILL))
		return errno;
	r->word[0] = CW_STUB(saved[0]);
	must(ptrace(PTRACE_SETSIGMASK, r->tid, sizeof(all_signals), &all_signals), "blocking signals");
	poke(r, r->word);
	must(cw_call_run(call, &regs, r->code), "the call");
	poke(r, saved);
	must(cw_set_regs(r->tid, &regs), "putting registers back");
	must(ptrace(PTRACE_SETSIGMASK, r->tid, sizeof(blocked), &blocked), "unblocking signals");
	return (int)-call->ret;
}

static int visit(struct request *r, uint64_t space)
{
	int status;

	if (ptrace(PTRACE_SEIZE, r->tid, NULL, 0L))
		return errno;
	must(ptrace(PTRACE_INTERRUPT, r->tid, NULL, NULL) || waitpid(r->tid, &status, __WALL) != r->tid ||
		     !WIFSTOPPED(status),
	     "stopping a thread");
	/* If somebody has resumed it, it may be about to take a signal, which it must not lose. */
	long signal = status >> 16 ? 0 : WSTOPSIG(status);
	int error = signal ? EINTR : cw_inode(r->tid, "ns/pid") != space ? ESRCH : call_in_thread(r);
	must(ptrace(PTRACE_DETACH, r->tid, NULL, signal), "detaching");
	return error;
}

int main(int argc, char **argv)
{
	struct request r;
	unsigned pointer;
	long number;

	must(argc != 2, "reading the argument");
	while (scanf("%d %" SCNu64 " %ld %u", &r.tid, &r.code, &number, &pointer) == 4) {
		r.call = (struct cw_call){ .pid = r.tid, .nr = number };
		for (int i = 0; i < ARGUMENTS; i++)
			must(scanf("%" SCNu64, &r.call.arg[i]) != 1, "reading an argument");
		for (int i = 1; i < WORDS; i++)
			must(scanf("%" SCNu64, &r.word[i]) != 1, "reading the data");
		must(pointer >= ARGUMENTS, "placing the data");
		r.call.arg[pointer] = r.code + sizeof(*r.word);
		int error = visit(&r, strtoull(argv[1], NULL, 10));
		if (error)
			printf("thread %d: %s\n", r.tid, strerror(error));
	}
	return 0;
}
