/* Parsing a line of /proc/PID/maps. It runs in the pause for every mapping, where sscanf is too slow. */
#ifndef CW_MAPS_LINE_H
#define CW_MAPS_LINE_H

#include <stdint.h>
#include <stdlib.h>
#include <string.h>

struct cw_mapping {
	uint64_t start, end, inode;
	char perms[5];
	const char *name; /* the rest of the line, with its newline */
};

/* Returns 0, or -1 if the line is not "START-END PERMS OFFSET DEVICE INODE NAME". */
static inline int cw_parse_mapping(const char *line, struct cw_mapping *mapping)
{
	char *at;

	mapping->start = strtoull(line, &at, 16);
	if (*at != '-')
		return -1;
	mapping->end = strtoull(at + 1, &at, 16);
	if (strnlen(at, 6) < 6)
		return -1;
	memcpy(mapping->perms, at + 1, 4);
	mapping->perms[4] = 0;
	if (!(at = strchr(at + 6, ' ')) || !(at = strchr(at + 1, ' ')))
		return -1;
	mapping->inode = strtoull(at, &at, 10);
	mapping->name = at + strspn(at, " ");
	return 0;
}

#endif
