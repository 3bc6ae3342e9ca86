/* Keeps the SVE registers of aarch64 threads, which criu 4.1 and 4.2 do not know.
 *
 * Any system call discards a thread's predicate registers and all but 128 bits of each vector (Linux,
 * Documentation/arch/arm64/sve.rst), and criu makes every thread run some. A thread that was stopped inside
 * an SVE loop, such as glibc's memcpy, would compute garbage after a take and after a restore.
 *
 * So we save them when criu first looks at a thread, and load them when criu, or the guard in its place, lets
 * go of it. They are stored among criu's images as sve-TID.img (docs/internals/guard.md#the-shadow-journal). Inside
 * criu, CW_IMAGES is a descriptor of that folder.
 */
#ifndef CW_SVE_H
#define CW_SVE_H
#ifdef __aarch64__

#include "arch.h"

#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

#define CW_SVE_MAGIC 0x3130304556535743ull /* "CWSVE001" */
#define CW_SVE_LIVE  1                     /* SVE_PT_REGS_SVE */

struct cw_sve {
	uint64_t magic;
	struct user_regs_struct regs;
	struct { /* NT_ARM_SVE, which starts with asm/ptrace.h's user_sve_header */
		uint32_t size, max_size;
		uint16_t length, max_length, flags, reserved;
		uint8_t registers[9 << 10]; /* enough for the longest vectors, 2048 bits */
	} set;
};

_Static_assert(offsetof(struct cw_sve, set) == 280, "stored layout");

/* The arguments of ptrace(2), for the libraries that replace it. */
struct cw_ptrace {
	long request, tid, address, data;
};

static inline struct cw_ptrace cw_ptrace_arguments(long request, va_list ap)
{
	struct cw_ptrace call = { .request = request, .tid = va_arg(ap, pid_t) };

	call.address = va_arg(ap, long);
	call.data = va_arg(ap, long);
	return call;
}

/* Does what the C library does (ptrace(2), "C library/kernel differences"). */
static inline long cw_ptrace_pass_on(struct cw_ptrace call)
{
	long word = 0, peeks = call.request >= PTRACE_PEEKTEXT && call.request <= PTRACE_PEEKUSER;
	long result = syscall(SYS_ptrace, call.request, call.tid, call.address, peeks ? (long)&word : call.data);

	if (result < 0 || !peeks)
		return result;
	errno = 0;
	return word;
}

static inline int cw_sve_open(int folder, pid_t ns_tid, int flags)
{
	char name[32];

	snprintf(name, sizeof(name), "sve-%d.img", ns_tid);
	return openat(folder, name, flags | O_NOFOLLOW | O_CLOEXEC, 0600);
}

/* Save a traced thread's registers, unless criu's image has them all. Returns 0, or -1 with errno. */
static inline int cw_sve_save(int folder, pid_t tid, const struct user_regs_struct *regs)
{
	int ours = prctl(PR_SVE_GET_VL, 0, 0, 0, 0);
	struct cw_sve sve = { .magic = CW_SVE_MAGIC, .regs = *regs };

	if (ours < 0)
		return 0; /* no SVE here */
	if (ptrace(PTRACE_GETREGSET, tid, (long)NT_ARM_SVE, &(struct iovec){ &sve.set, sizeof(sve.set) }))
		return -1;
	if (!(sve.set.flags & CW_SVE_LIVE) && sve.set.length == (ours & PR_SVE_VL_LEN_MASK))
		return 0;
	int fd = cw_sve_open(folder, tid, O_WRONLY | O_CREAT | O_EXCL);
	if (fd < 0)
		return -1;
	size_t bytes = offsetof(struct cw_sve, set) + sve.set.size;
	errno = ENOSPC;
	int failed = bytes > sizeof(sve) || write(fd, &sve, bytes) != (ssize_t)bytes;
	close(fd);
	return -failed;
}

/* Returns 1, 0 if nothing was saved for this thread, or -1 with errno. */
static inline int cw_sve_read(int folder, pid_t ns_tid, struct cw_sve *sve)
{
	int fd = cw_sve_open(folder, ns_tid, O_RDONLY);

	if (fd < 0)
		return errno == ENOENT ? 0 : -1;
	ssize_t bytes = read(fd, sve, sizeof(*sve));
	close(fd);
	errno = EBADMSG;
	if (bytes < (ssize_t)offsetof(struct cw_sve, set.registers) || sve->magic != CW_SVE_MAGIC)
		return -1;
	return (size_t)bytes == offsetof(struct cw_sve, set) + sve->set.size ? 1 : -1;
}

static inline long cw_sve_set(pid_t tid, struct cw_sve *sve)
{
	return ptrace(PTRACE_SETREGSET, tid, (long)NT_ARM_SVE, &(struct iovec){ &sve->set, sve->set.size });
}

/* Give a traced thread what was saved for it, if anything. Returns 0, or -1 with errno. */
static inline long cw_sve_load(int folder, pid_t tid, pid_t ns_tid)
{
	struct cw_sve sve;
	int found = cw_sve_read(folder, ns_tid, &sve);

	return found > 0 ? cw_sve_set(tid, &sve) : found;
}

#endif
#endif
