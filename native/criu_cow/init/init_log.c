#define _GNU_SOURCE
#include "init_log.h"

#include "safe_open.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <time.h>
#include <unistd.h>

enum {
	PIPE_BYTES = 1 << 20,
	/* A full log keeps between one and two steps of its newest output. A step is this part of the room. */
	STEPS = 256,
	LEAST_STEP = 4 << 10,
	MOST_STEP = 256 << 10,
	LARGE_STEPS = 4, /* a log of more steps counts against its owner's others */
	COUNTING_PART = 20, /* of our time, at most */
	NOTICE = 256,
};

static int source = -1, file = -1;

/* Where a full log was cut: its beginning ends at `at`, and the notice at `rest`. What was read at offset N
 * behind the notice is now at N - shift. Readers and later incarnations find it in LOG.cut. */
static struct {
	long long at, rest, shift, dropped;
} cut = { .at = -1 };

static long long step = LEAST_STEP;
static long long unchecked; /* bytes that we may write before we look at the disk again */
static int full;

static int open_cut(const struct options *o, int flags)
{
	char path[PATH_MAX + 8];

	snprintf(path, sizeof(path), "%s.cut", o->output);
	return cw_open_linkless(path, flags | O_NONBLOCK | O_CLOEXEC);
}

static void load_cut(const struct options *o)
{
	char text[96] = "";
	int fd = open_cut(o, O_RDONLY);

	if (fd < 0)
		return;
	if (read(fd, text, sizeof(text) - 1) <= 0 ||
	    sscanf(text, "%lld %lld %lld %lld", &cut.at, &cut.rest, &cut.shift, &cut.dropped) != 4)
		cut.at = -1, cut.shift = 0;
	close(fd);
}

/* Always of one length, so that it is replaced in place. If that fails, `logs -f` may repeat lines. */
static void store_cut(const struct options *o)
{
	int fd = open_cut(o, O_WRONLY | O_CREAT);

	if (fd < 0)
		return;
	dprintf(fd, "%20lld %20lld %20lld %20lld\n", cut.at, cut.rest, cut.shift, cut.dropped);
	close(fd);
}

static int open_file(const struct options *o, uid_t uid, gid_t gid)
{
	int fd = cw_open_log(o->output);

	if (fd < 0)
		return -1;
	/* Room for the notice, should the disk fill up before the job's first line. */
	fallocate(fd, FALLOC_FL_KEEP_SIZE, 0, LEAST_STEP);
	if (uid != (uid_t)-1 && fchown(fd, uid, gid)) {
		close(fd);
		return -1;
	}
	return fd;
}

int cw_log_open(const struct options *o)
{
	int ends[2];

	file = open_file(o, o->set_user ? o->uid : (uid_t)-1, o->gid);
	/* The mode lets any user of the job open /dev/stdout, also with O_RDWR as Go's os.Create does. Only who may
	 * trace it gets that far (proc(5)). */
	if (file < 0 || pipe2(ends, O_CLOEXEC) || fchmod(ends[1], 0666) || fcntl(ends[0], F_SETFL, O_NONBLOCK))
		return -1;
	fcntl(ends[0], F_SETPIPE_SZ, PIPE_BYTES);
	source = ends[0];
	load_cut(o);
	return ends[1];
}

void cw_log_settle(void)
{
	if (source < 0)
		return;
	source = dup2(source, 0);
	file = dup2(file, 1);
	signal(SIGXFSZ, SIG_IGN); /* we have the job's limits */
}

static long long nanoseconds(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return now.tv_sec * 1000000000LL + now.tv_nsec;
}

/* Bytes in the owner's other large logs. Each has a symbolic link in the owner's folder, so one that was
 * deleted or truncated, by whatever means, counts no more. */
static long long owner_other_logs_size(const struct options *o, const struct stat *ours)
{
	static long long bytes, next;
	long long began = nanoseconds();
	char path[PATH_MAX + 16], name[24];
	struct dirent *entry;
	struct stat other;

	if (!o->large_logs || began < next)
		return bytes;
	snprintf(path, sizeof(path), "%s/%u", o->large_logs, ours->st_uid);
	snprintf(name, sizeof(name), "%llu", (unsigned long long)ours->st_ino);
	int large = ours->st_size > LARGE_STEPS * step;
	if (large && mkdir(path, 0700) && errno == ENOENT && !mkdir(o->large_logs, 0700))
		mkdir(path, 0700);
	DIR *links = opendir(path);
	bytes = 0;
	if (!links)
		return 0;
	while ((entry = readdir(links))) {
		unsigned long long inode;

		if (sscanf(entry->d_name, "%llu", &inode) != 1)
			continue;
		if (fstatat(dirfd(links), entry->d_name, &other, 0) || other.st_ino != inode ||
		    other.st_uid != ours->st_uid)
			unlinkat(dirfd(links), entry->d_name, 0);
		else if (inode != ours->st_ino)
			bytes += other.st_size;
	}
	if (large && symlinkat(o->output, dirfd(links), name))
		errno = 0; /* it is there already */
	closedir(links);
	next = began + (nanoseconds() - began) * COUNTING_PART;
	return bytes;
}

/* An owner's logs may be half as large as the room that is left. So some is always left, whatever the number of
 * owners, and none of them needs to know of the others. */
static void check_room(const struct options *o, const struct stat *ours)
{
	struct statvfs disk;

	if (fstatvfs(file, &disk) || !disk.f_blocks) { /* it tells no size */
		unchecked = step = MOST_STEP;
		full = 0;
		return;
	}
	long long room = (long long)(disk.f_bavail * disk.f_frsize) - o->reserve;
	step = room / STEPS < LEAST_STEP ? LEAST_STEP : room / STEPS > MOST_STEP ? MOST_STEP : room / STEPS;
	unchecked = step;
	full = ours->st_size + owner_other_logs_size(o, ours) > room / 2;
}

/* cw_open_log opens it only for writing. */
static long long read_back(char *into, long long count, long long from)
{
	int fd = open("/proc/self/fd/1", O_RDONLY | O_CLOEXEC);
	long long got = fd < 0 ? 0 : pread(fd, into, (size_t)count, from);

	if (fd >= 0)
		close(fd);
	return got < 0 ? 0 : got;
}

/* Keep the log up to the last whole line before `end`, unless it is cut near there already. */
static void choose_cut(const struct options *o, long long end)
{
	char last[LEAST_STEP];

	if (cut.at >= 0 && end <= cut.rest + 3 * MOST_STEP)
		return;
	long long from = end < LEAST_STEP ? 0 : end - LEAST_STEP;
	char *newline = memrchr(last, '\n', (size_t)read_back(last, end - from, from));
	cut.rest = cut.at = newline ? from + (newline - last) + 1 : end;
	cut.dropped = 0;
	store_cut(o);
}

/* Replace all behind the cut by the notice and the whole lines of `newest`, which is the end of the output.
 * `unwritten` bytes of the output never reached the file. It overwrites, which needs no free block. */
static void drop(const struct options *o, long long size, const char *newest, long long count, long long unwritten)
{
	const char *newline = count ? memchr(newest, '\n', (size_t)count - 1) : NULL;
	long long skipped = newline ? newline + 1 - newest : 0;
	char notice[NOTICE];

	cut.dropped += size - cut.rest + unwritten - (count - skipped);
	int length = snprintf(notice, sizeof(notice),
			      "cw-snapshot: %lld bytes of output were dropped here: no room for this log. "
			      "`cw-snapshot rm-job JOB` frees that of an ended job.\n",
			      cut.dropped);
	fcntl(file, F_SETFL, 0); /* with O_APPEND, pwrite appends */
	long long said = pwrite(file, notice, (size_t)length, cut.at);
	cut.rest = cut.at + (said < 0 ? 0 : said);
	long long kept = pwrite(file, newest + skipped, (size_t)(count - skipped), cut.rest);
	fcntl(file, F_SETFL, O_APPEND);
	kept = kept < 0 ? 0 : kept;
	cut.dropped += count - skipped - kept;
	if (ftruncate(file, cut.rest + kept))
		return;
	cut.shift += size - (unwritten ? cut.at : cut.rest + kept);
	store_cut(o);
}

/* Write at most a step of `data`. Returns how much of it is dealt with. */
static long long store(const struct options *o, const char *data, long long count)
{
	static char newest[MOST_STEP];
	struct stat now;

	if (fstat(file, &now))
		return count;
	if (!now.st_nlink) { /* a deleted file would take room that nobody can find */
		int fd = open_file(o, now.st_uid, now.st_gid);
		if (fd >= 0 && dup2(fd, file) >= 0 && !close(fd) && fstat(file, &now))
			return count;
	}
	if (cut.at >= 0 && now.st_size < cut.rest) { /* somebody has truncated it */
		cut.at = -1;
		cut.shift = 0;
		store_cut(o);
	}
	if (unchecked <= 0)
		check_room(o, &now);
	if (full && S_ISREG(now.st_mode))
		choose_cut(o, now.st_size);
	long long written = write(file, data, (size_t)(count < step ? count : step));
	if (written <= 0) {
		long long last = count < LEAST_STEP / 2 ? count : LEAST_STEP / 2;
		choose_cut(o, now.st_size < LEAST_STEP ? 0 : now.st_size - LEAST_STEP);
		drop(o, now.st_size, data + count - last, last, count);
		unchecked = 0;
		return count;
	}
	unchecked -= written;
	long long size = now.st_size + written;
	if (full && cut.at >= 0 && size > cut.rest + 2 * step)
		drop(o, size, newest, read_back(newest, step, size - step), 0);
	return written;
}

int cw_log_copy(const struct options *o)
{
	static char data[PIPE_BYTES];

	if (source < 0)
		return 0;
	long long count = read(source, data, sizeof(data));
	for (long long done = 0; done < count;)
		done += store(o, data + done, count - done);
	return count != 0;
}
