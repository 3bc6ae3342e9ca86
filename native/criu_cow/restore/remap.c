/* Preloaded into a restoring criu: restored tasks, which are its forks, remap pages that were written to staging
 * mappings in its memory beforehand. docs/internals/remapping.md explains why this works.
 *
 * CW_ADOPT is the descriptor of a shared table of steps (snapshot/memory/staging/remap_table.py). This file decides
 * nothing: it carries out the steps, and ends the task if one fails or criu asks for something else.
 *
 * On aarch64 it also restores SVE registers (base/sve.h) and pointer authentication keys, with or without a table.
 */
#define _GNU_SOURCE
#include "../base/sve.h"
#include "../base/tasks.h"

#include <dlfcn.h>
#include <errno.h>
#include <linux/sched.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define EXPORTED __attribute__((visibility("default")))
#define ANONYMOUS (MAP_PRIVATE | MAP_ANONYMOUS)
#define MARKED (MAP_PRIVATE | MAP_GROWSDOWN) /* the kernel refuses this, so no real mapping has it */

enum kind { WINDOW = 1, TASK, PASS, DROP, COPY, ZERO, PAD, MOVE };

struct step {
	uint64_t kind, pid, from, to, bytes, detail;
};

static struct {
	uint64_t count, huge, settled, failed, error, unused;
	struct step steps[];
} *table;

#define EACH_STEP(s) for (struct step *s = table->steps; s < table->steps + table->count; s++)

static int forked;	  /* 0 in criu itself */
static struct step *self; /* our TASK until we have settled */
static int reserved;

static long (*next_syscall)(long, ...);

static void *at(uint64_t address)
{
	return (void *)(uintptr_t)address;
}

static void *map(void *address, size_t bytes, int prot, int flags, int fd, off64_t offset)
{
	return (void *)syscall(SYS_mmap, address, bytes, (long)prot, (long)flags, (long)fd, offset);
}

static void require(int good, const struct step *s)
{
	if (good)
		return;
	table->error = (uint64_t)errno;
	table->failed = (uint64_t)(s - table->steps) + 1;
	_exit(1);
}

/* Of `bytes` + `slack` at `room`, keep `bytes` that lie within huge pages as those at `like` do. */
static uint64_t align(uint64_t room, uint64_t bytes, uint64_t slack, uint64_t like)
{
	if (!slack)
		return room;
	uint64_t before = (like - room) & (slack - 1);
	if (before)
		munmap(at(room), before);
	munmap(at(room + before + bytes), slack - before);
	return room + before;
}

/* Create a staging mapping. If that fails, `to` stays 0, and its pages are written after the restore instead. */
static void open_staging(struct step *s)
{
	int flags = (int)(uint32_t)s->detail, advice = (int)(s->detail >> 32);
	void *room = map(NULL, s->bytes + table->huge, PROT_READ | PROT_WRITE, flags, -1, 0);

	if (room == MAP_FAILED)
		return;
	uint64_t start = align((uintptr_t)room, s->bytes, table->huge, s->from);
	if (madvise(at(start), s->bytes, MADV_DONTFORK) || (advice && madvise(at(start), s->bytes, advice)))
		munmap(at(start), s->bytes);
	else
		s->to = start;
}

__attribute__((constructor)) static void begin(void)
{
	const char *told = getenv("CW_ADOPT");
	struct stat file;

	unsetenv("LD_PRELOAD"); /* not for the programs that criu starts */
	if (!told)
		return;
	int fd = atoi(told);
	void *found = fstat(fd, &file) ? MAP_FAILED : map(NULL, (size_t)file.st_size, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
	close(fd);
	/* Only clone3 tells us which task is being forked. */
	if (found == MAP_FAILED || syscall(SYS_clone3, 0L, 0L, 0L, 0L, 0L, 0L) != -1 || errno != EINVAL)
		return;
	table = found;
	EACH_STEP(s)
		open_staging(s);
}

static void advise_staging(uint64_t pid, int advice)
{
	EACH_STEP(s)
		if (s->kind == PASS && s->pid == pid)
			require(!madvise(at(s->from), s->bytes, advice), s);
}

/* The staging mappings stay untouched until every mapping has its place and every child has inherited them. */
static void settle_if_last(void)
{
	if (--self->detail)
		return;
	advise_staging(self->pid, MADV_DOFORK); /* or the job's mappings would keep the flag */
	EACH_STEP(s) {
		if (s->pid != self->pid)
			continue;
		if (s->kind == DROP)
			require(!madvise(at(s->to), s->bytes, MADV_DONTNEED), s);
		else if (s->kind == COPY)
			memcpy(at(s->to), at(s->from), s->bytes);
		else if (s->kind == ZERO)
			memset(at(s->to), 0, s->bytes);
		else if (s->kind == MOVE)
			require(s->to && mremap(at(s->from), s->bytes, s->bytes, MREMAP_MAYMOVE | MREMAP_FIXED, at(s->to)) == at(s->to), s);
	}
	__atomic_add_fetch(&table->settled, 1, __ATOMIC_SEQ_CST);
	self = NULL;
}

/* criu premaps one of the entries that we marked in its image; the offset names the step. */
static void *premap(uint64_t address, uint64_t bytes, uint64_t index)
{
	errno = EPROTO;
	require(index < table->count, self);
	struct step *s = &table->steps[index];
	require((s->kind == PAD || s->kind == MOVE) && s->pid == self->pid && s->bytes == bytes && !s->to, s);
	require(address - s->detail >= self->to && address + bytes <= self->to + self->bytes, s);
	if (s->kind == PAD) {
		s->to = address;
		return at(s->from); /* "in place already": criu/pie/restorer.c, vma_remap */
	}
	require(!s->detail || s[-1].to == address - s->detail, s);
	s->to = align(address - s->detail, bytes, s->detail, s->from);
	settle_if_last();
	return at(s->to);
}

EXPORTED void *mmap64(void *address, size_t bytes, int prot, int flags, int fd, off64_t offset)
{
	if (self && reserved && flags == (MARKED | MAP_FIXED))
		return premap((uintptr_t)address, bytes, (uint64_t)offset);
	if (self && !reserved && self->bytes && !address && prot == PROT_NONE && flags == ANONYMOUS) {
		/* criu/mem.c, prepare_mappings. With padding in it, the area must not overlap the job's mappings. */
		reserved = 1;
		errno = EPROTO;
		require(bytes <= self->bytes && map(at(self->to), bytes, prot, flags | MAP_FIXED_NOREPLACE, -1, 0) == at(self->to), self);
		return at(self->to);
	}
	return map(address, bytes, prot, flags, fd, offset);
}

static long fork_task(const struct clone_args *args, long size)
{
	uint64_t pid = (uint64_t)*(const pid_t *)at(args->set_tid);
	struct step *task = NULL;

	EACH_STEP(s)
		if (s->kind == TASK && s->pid == pid)
			task = s;
	errno = EPROTO;
	if (task)
		require(forked ? self && task->from == self->pid : !task->from, task);
	advise_staging(pid, MADV_DOFORK);
	long child = next_syscall(SYS_clone3, args, size);
	if (child < 0)
		return child;
	advise_staging(pid, MADV_DONTFORK);
	if (!child) {
		forked = 1;
		reserved = 0;
		self = task;
	}
	if (task && forked) {
		settle_if_last();
	} else if (task) {
		/* While criu has the pages too, every write to one would copy it. */
		EACH_STEP(s)
			if (s->kind == WINDOW && s->to)
				munmap(at(s->to), s->bytes);
	}
	return child;
}

/* criu/clone-noasan.c, clone3_with_pid_noasan. */
EXPORTED long syscall(long number, ...)
{
	long a[6];
	va_list ap;

	va_start(ap, number);
	for (int i = 0; i < 6; i++)
		a[i] = va_arg(ap, long);
	va_end(ap);
	if (!next_syscall)
		next_syscall = (long (*)(long, ...))dlsym(RTLD_NEXT, "syscall");
	const struct clone_args *args = (const void *)a[0];
	if (table && number == SYS_clone3 && a[1] >= CLONE_ARGS_SIZE_VER1 && args->set_tid_size == 1)
		return fork_task(args, a[1]);
	return next_syscall(number, a[0], a[1], a[2], a[3], a[4], a[5]);
}

#ifdef __aarch64__
/* criu gives a thread the job's pointer authentication keys while it still runs the restorer
 * (criu/cr-restore.c, attach_to_tasks). If that was compiled with -mbranch-protection, as in Debian's 4.1.1,
 * its next return faults and the restore hangs. So we hold the keys back. */
enum { ADDRESS_KEYS = 0x407, ENABLED_KEYS = 0x40a }; /* linux/elf.h: NT_ARM_PACA_KEYS, NT_ARM_PAC_ENABLED_KEYS */

static struct keys {
	struct keys *next;
	struct cw_ptrace call;
	struct iovec vector;
	char bytes[];
} *held_back;

static long defer_keys(struct cw_ptrace call)
{
	const struct iovec *given = at((uint64_t)call.data);
	struct keys *keys = malloc(sizeof(*keys) + given->iov_len);

	if (!keys)
		return -1;
	call.data = (long)&keys->vector;
	*keys = (struct keys){ held_back, call, { keys->bytes, given->iov_len } };
	memcpy(keys->bytes, given->iov_base, given->iov_len);
	held_back = keys;
	return 0;
}

static int set_keys(long tid)
{
	for (const struct keys *keys = held_back; keys; keys = keys->next)
		if (keys->call.tid == tid && cw_ptrace_pass_on(keys->call))
			return -1;
	return 0;
}

/* At the detach a thread has run the last of criu's code (criu/cr-restore.c, finalize_restore_detach). */
EXPORTED long ptrace(enum __ptrace_request request, ...)
{
	const char *images = getenv("CW_IMAGES");
	va_list ap;

	va_start(ap, request);
	struct cw_ptrace call = cw_ptrace_arguments(request, ap);
	va_end(ap);
	if (!images)
		return cw_ptrace_pass_on(call);
	if (request == PTRACE_SETREGSET && ((int)call.address == ADDRESS_KEYS || (int)call.address == ENABLED_KEYS))
		return defer_keys(call);
	pid_t tid = (pid_t)call.tid;
	if (request == PTRACE_DETACH && (set_keys(tid) || cw_sve_load(atoi(images), tid, cw_ns_pid(tid)))) {
		perror("cw-snapshot: can't restore pointer authentication keys or SVE registers");
		_exit(1);
	}
	return cw_ptrace_pass_on(call);
}
#endif
