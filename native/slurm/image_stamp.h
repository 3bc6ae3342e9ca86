/* Identifies the image of a task's container, so that a restore can refuse another one.
 *
 * The stamp is made when the container starts, since the file may be replaced while the job runs. It survives a
 * copy to a node's disk. The plugin and cw-task are built on their own, so this header is all of it.
 */
#ifndef CW_IMAGE_STAMP_H
#define CW_IMAGE_STAMP_H

#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

/* "DIGEST NAME", from the plugin to cw-task. */
#define CW_IMAGE_VARIABLE "SLURM_CW_SNAPSHOT_IMAGE"

enum { CW_STAMP_BYTES = 220 }; /* it must fit into the name of a memfd */

/* FNV-1a. A forged digest would harm only its own user. */
static inline uint64_t cw_hash(uint64_t hash, const void *bytes, ssize_t count)
{
	for (ssize_t i = 0; i < count; i++)
		hash = (hash ^ ((const unsigned char *)bytes)[i]) * 0x100000001b3;
	return hash;
}

/* Write "DIGEST NAME" for an image's file or its name in a registry. A folder gets the digest "-".
 *
 * Only the ends of a file are read. SIF begins with a UUID, and squashfs with the time at which it was made.
 */
static inline void cw_stamp_image(const char *name, char stamp[CW_STAMP_BYTES])
{
	enum { END_BYTES = 64 << 10, NAME_BYTES = CW_STAMP_BYTES - 20 };
	static unsigned char block[END_BYTES];
	uint64_t hash = 0xcbf29ce484222325;
	size_t length = strlen(name);
	const char *shown = name + (length > NAME_BYTES ? length - NAME_BYTES : 0);
	struct stat about;
	int is_file = *name == '/' && !stat(name, &about) && S_ISREG(about.st_mode);
	int file = is_file ? open(name, O_RDONLY | O_NONBLOCK | O_CLOEXEC) : -1;

	if (file >= 0) {
		hash = cw_hash(hash, &about.st_size, sizeof(about.st_size));
		hash = cw_hash(hash, block, pread(file, block, END_BYTES, 0));
		hash = cw_hash(hash, block, pread(file, block, END_BYTES, about.st_size - END_BYTES));
		close(file);
	} else if (*name && *name != '/') {
		hash = cw_hash(hash, name, (ssize_t)length);
	} else {
		snprintf(stamp, CW_STAMP_BYTES, "- %.*s", NAME_BYTES, shown);
		return;
	}
	snprintf(stamp, CW_STAMP_BYTES, "%016llx %.*s", (unsigned long long)hash, NAME_BYTES, shown);
}

#endif
