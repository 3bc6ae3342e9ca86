/* Decodes frames into chunks. docs/internals/repository.md describes the format.
 *
 * In C because a restore does it for each chunk: into reused memory, and without the GIL. */
#include <string.h>
#include <zstd.h>

#include "planes.h"

enum codec { RAW, ZSTD, PLANES_2, PLANES_4 };

static const char *unzip(ZSTD_DCtx *context, const uint8_t *frame, size_t stored, uint8_t *target, size_t size)
{
	size_t found;

	if (ZSTD_getFrameContentSize(frame, stored) != size)
		return "the compressed frame claims another size";
	if (ZSTD_findFrameCompressedSize(frame, stored) != stored)
		return "it does not decompress: it is not exactly one frame";
	found = ZSTD_decompressDCtx(context, target, size, frame, stored);
	if (ZSTD_isError(found))
		return ZSTD_getErrorName(found);
	return found == size ? NULL : "it decompresses to another size";
}

static const char *join(ZSTD_DCtx *context, size_t width, const uint8_t *frame, size_t stored, uint8_t *target,
			size_t size, uint8_t *room)
{
	const uint8_t *planes[4], *next = frame + 4 * width, *end = frame + stored;
	size_t count = size / width;

	if (stored < 4 * width)
		return "it is too short for the sizes of its planes";
	for (size_t i = 0; i < width; i++) {
		uint32_t length;

		memcpy(&length, frame + 4 * i, sizeof(length));
		if (length > count || length > (size_t)(end - next))
			return "the sizes of its planes do not fit";
		planes[i] = next;
		if (length < count) {
			const char *fault = unzip(context, next, length, room, count);

			if (fault)
				return fault;
			planes[i] = room;
			room += count;
		}
		next += length;
	}
	if (next != end || size % width)
		return "the sizes of its planes do not fit";
	if (width == 2)
		cw_join_2((uint16_t *)target, planes[0], planes[1], count);
	else
		cw_join_4((uint32_t *)target, planes[0], planes[1], planes[2], planes[3], count);
	return NULL;
}

static const char *decode(ZSTD_DCtx *context, enum codec codec, const uint8_t *frame, size_t stored, uint8_t *chunk,
			  size_t size, uint8_t *room)
{
	switch (codec) {
	case RAW:
		if (stored != size)
			return "its raw bytes are not as many as the chunk's";
		memcpy(chunk, frame, size);
		return NULL;
	case ZSTD:
		return unzip(context, frame, stored, chunk, size);
	case PLANES_2:
		return join(context, 2, frame, stored, chunk, size, room);
	case PLANES_4:
		return join(context, 4, frame, stored, chunk, size, room);
	}
	return "its codec is not known to this version";
}

/* Write `count` chunks to `chunks`, back to back, whole words each.
 *
 * Frame i has stored[i] bytes at frames + at[i], and sizes[i] when it is decompressed; `room` has as many bytes as
 * the longest chunk. faults[i] is what is wrong with it, or NULL. Returns how many have a fault. */
__attribute__((visibility("default"))) size_t cw_decode(ZSTD_DCtx *context, size_t count, const uint8_t *frames,
							const uint32_t *at, const uint32_t *stored,
							const uint8_t *codecs, const uint32_t *sizes, uint8_t *chunks,
							uint8_t *room, const char **faults)
{
	size_t faulty = 0;

	for (size_t i = 0; i < count; i++) {
		faults[i] = decode(context, codecs[i], frames + at[i], stored[i], chunks, sizes[i], room);
		faulty += faults[i] != NULL;
		chunks += sizes[i];
	}
	return faulty;
}
