/* Preloaded into criu: it sees the zeros in NCCL's deleted shared memory files as holes.
 *
 * Each communicator has such a file of 34 MB, the queue of its proxy. NCCL writes zeros to all of it, and
 * uses only the parts of the ranks on its node. criu copies whatever SEEK_DATA and SEEK_HOLE call data
 * (criu/files-reg.c, copy_file_to_chunks), which takes much longer than reading it. The job's file is only
 * read, because its pages may be pinned.
 *
 * A restore leaves holes unallocated, and a write to a hole of a full tmpfs raises SIGBUS. So the files of
 * other programs, which may have written zeros to reserve the space, are copied as they are.
 *
 * snapshot/preflight/prediction/nccl_zeros.py predicts what is left out, by the same rules.
 */
#define _GNU_SOURCE
#include "../base/env.h"
#include "../base/interpose.h"

#include <limits.h>
#include <linux/magic.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/vfs.h>
#include <unistd.h>

/* Only whole, aligned blocks become holes. A block fits into the CPU's cache. */
enum { BLOCK = 64 << 10 };

static const char NAME_START[] = "/nccl-";

static off64_t real_seek(int fd, off64_t offset, int whence)
{
	return syscall(SYS_lseek, fd, offset, whence);
}

static int is_nccl_file(int fd)
{
	struct stat file;
	struct statfs system;
	char link[32];
	char path[PATH_MAX] = "";

	if (fstat(fd, &file) || !S_ISREG(file.st_mode) || file.st_nlink)
		return 0;
	if (fstatfs(fd, &system) || system.f_type != TMPFS_MAGIC)
		return 0;
	snprintf(link, sizeof(link), "/proc/self/fd/%d", fd);
	const char *name = readlink(link, path, sizeof(path) - 1) > 0 ? strrchr(path, '/') : NULL;
	return name && !strncmp(name, NAME_START, sizeof(NAME_START) - 1);
}

/* A block that can't be read whole counts as data: criu copies it, or reports the error. */
static int is_zero_block(int fd, off64_t start)
{
	static char block[BLOCK] __attribute__((aligned(64)));

	return syscall(SYS_pread64, fd, block, sizeof(block), start) == BLOCK && !block[0] &&
	       !memcmp(block, block + 1, BLOCK - 1);
}

static off64_t block_of(off64_t offset)
{
	return offset - offset % BLOCK;
}

static off64_t seek_data(int fd, off64_t from)
{
	off64_t data = real_seek(fd, from, SEEK_DATA);

	while (data >= 0 && is_zero_block(fd, block_of(data)))
		data = real_seek(fd, block_of(data) + BLOCK, SEEK_DATA);
	return data;
}

/* criu asks from where it has found data, so that block is not read again. */
static off64_t seek_hole(int fd, off64_t from)
{
	off64_t hole = real_seek(fd, from, SEEK_HOLE);

	if (hole < 0)
		return hole;
	for (off64_t at = block_of(from) + BLOCK; at < hole; at += BLOCK)
		if (is_zero_block(fd, at))
			return real_seek(fd, at, SEEK_SET);
	return hole;
}

EXPORTED off64_t lseek64(int fd, off64_t offset, int whence)
{
	if ((whence != SEEK_DATA && whence != SEEK_HOLE) || !cw_active() || !is_nccl_file(fd))
		return real_seek(fd, offset, whence);
	return whence == SEEK_DATA ? seek_data(fd, offset) : seek_hole(fd, offset);
}
