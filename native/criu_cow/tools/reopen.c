/* cw-reopen: lets a stopped, restored process open files itself, in place of descriptors that it has.
 *
 *   cw-reopen PID STUB [FD FLAGS OFFSET PATH TEXT]...
 *
 * STUB is the address of private code, which is borrowed for the calls (base/inject.h). A file with a TEXT is
 * a new memfd named PATH. The process stays stopped (kernel/ptrace.c, __ptrace_unlink). After a failure,
 * which goes to stderr, it is unusable: the caller ends it.
 */
#define _GNU_SOURCE
#include "../base/inject.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

enum { WORDS = 5, ROOM = PATH_MAX + sizeof(long) };

static pid_t pid;
static uint64_t stub;
static struct user_regs_struct regs;
static const char *doing = "attaching";

static long must(long result)
{
	if (result < 0) {
		fprintf(stderr, "%s: %s\n", doing, strerror(errno));
		exit(1);
	}
	return result;
}

/* Returns as syscall(2) does. */
static long call(long number, long a, long b, long c, long d)
{
	struct cw_call one = { .pid = pid,
			       .nr = number,
			       .arg = { (uint64_t)a, (uint64_t)b, (uint64_t)c, (uint64_t)d, (uint64_t)-1, 0 } };
	int err = cw_call_run(&one, &regs, stub);

	errno = err ? -err : (int)-one.ret;
	return err || (one.ret < 0 && one.ret > -4096) ? -1 : one.ret;
}

static long put(long address, const char *text)
{
	size_t size = strlen(text) + 1;

	errno = ENAMETOOLONG;
	must(size > PATH_MAX ? -1 : 0);
	for (size_t at = 0; at < size; at += sizeof(long)) {
		long word = 0;
		memcpy(&word, text + at, size - at < sizeof(word) ? size - at : sizeof(word));
		must(ptrace(PTRACE_POKEDATA, pid, address + (long)at, word));
	}
	return address;
}

static void reopen(long room, char **word)
{
	long fd = atol(word[0]), flags = atol(word[1]), got;
	const char *path = doing = word[3], *text = word[4];

	must(call(SYS_close, fd, 0, 0, 0)); /* first: it may have no descriptor to spare */
	if (*text) {
		got = must(call(SYS_memfd_create, put(room, path), flags & O_CLOEXEC ? MFD_CLOEXEC : 0, 0, 0));
		must(call(SYS_write, got, put(room, text), (long)strlen(text), 0));
	} else {
		got = must(call(SYS_openat, AT_FDCWD, put(room, path), flags, 0));
	}
	call(SYS_lseek, got, atol(word[2]), SEEK_SET, 0); /* not all files have an offset */
	if (got != fd) {
		must(call(SYS_dup3, got, fd, flags & O_CLOEXEC, 0));
		must(call(SYS_close, got, 0, 0, 0));
	}
}

int main(int argc, char **argv)
{
	uint64_t mask, all = ~0ull;

	if (argc < 3 || (argc - 3) % WORDS)
		return fputs("usage: cw-reopen PID STUB [FD FLAGS OFFSET PATH TEXT]...\n", stderr), 2;
	pid = atoi(argv[1]);
	stub = strtoull(argv[2], NULL, 10);
	must(ptrace(PTRACE_SEIZE, pid, NULL, (long)CW_INJECT_OPTIONS));
	must(ptrace(PTRACE_INTERRUPT, pid, NULL, NULL));
	must(cw_wait_attached(pid));
	must(cw_get_regs(pid, &regs));
	must(ptrace(PTRACE_GETSIGMASK, pid, sizeof(mask), &mask));
	must(ptrace(PTRACE_SETSIGMASK, pid, sizeof(all), &all));
	errno = 0;
	uint64_t text = (uint64_t)ptrace(PTRACE_PEEKTEXT, pid, stub, NULL);
	must(errno ? -1 : ptrace(PTRACE_POKETEXT, pid, stub, CW_STUB(text)));

	long room = must(call(SYS_mmap, 0, ROOM, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS));
	for (int at = 3; at < argc; at += WORDS)
		reopen(room, argv + at);

	doing = "detaching";
	must(call(SYS_munmap, room, ROOM, 0, 0));
	must(ptrace(PTRACE_POKETEXT, pid, stub, text));
	must(cw_set_regs(pid, &regs));
	must(ptrace(PTRACE_SETSIGMASK, pid, sizeof(mask), &mask));
	must(ptrace(PTRACE_DETACH, pid, NULL, NULL));
	return 0;
}
