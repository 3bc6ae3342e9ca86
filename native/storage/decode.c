/* Turns the frames of one read of a pack into chunks: decrypts, decompresses and verifies each, and delivers it.
 * docs/internals/repository.md describes the format.
 *
 * In C because a restore does it for each chunk: in reused memory that stays in the CPU's cache, and without the GIL. */
#include <string.h>
#include <zstd.h>

#include "chunk_id.h"
#include "cipher.h"
#include "deliver.h"
#include "entry.h"
#include "export.h"
#include "planes.h"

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

/* Consecutive frames of one pack. storage/read/decoder.py fills this. */
struct cw_frames {
	const uint8_t *data; /* `size` bytes of the pack, from the offset `begin` */
	size_t size, begin;
	size_t count, row; /* the first frame's chunk has this row in the delivery's plan */
	const uint32_t *offsets, *stored, *raw;
	const uint8_t *codecs, *ids;
	const uint8_t *key;    /* of the ids */
	const uint8_t *secret; /* of the pack, or NULL */
	uint8_t *room;	       /* three parts of `longest` bytes, which no frame and no chunk exceeds */
	size_t longest;
};

/* Returns what is wrong with frame i, or NULL. Then *chunk has its verified bytes: at `into`, unless that is NULL. */
static const char *read_frame(ZSTD_DCtx *context, struct cw_cipher *cipher, const struct cw_frames *frames, size_t i,
			      uint8_t *into, const uint8_t **chunk)
{
	size_t at = frames->offsets[i] - frames->begin, stored = frames->stored[i], size = frames->raw[i];
	uint8_t *planes = frames->room + frames->longest, *plain = planes + frames->longest, id[CW_ID_SIZE];
	const uint8_t *frame;

	if (at > frames->size || stored > frames->size - at)
		return "it lies outside of the bytes that were read";
	frame = frames->data + at;
	if (cipher) {
		if (!cw_open(cipher, frames->offsets[i], frame, stored, plain))
			return "it was changed, or belongs to another object or repository: the key does not open it";
		frame = plain;
		stored -= CW_TAG_SIZE;
	}
	if (!into && frames->codecs[i] == RAW && stored == size) {
		*chunk = frame;
	} else {
		uint8_t *target = into ? into : frames->room;
		const char *fault = decode(context, frames->codecs[i], frame, stored, target, size, planes);

		if (fault)
			return fault;
		*chunk = target;
	}
	cw_chunk_id(frames->key, *chunk, size, id);
	return memcmp(id, frames->ids + i * CW_ID_SIZE, CW_ID_SIZE) ? "its hash does not match its id" : NULL;
}

/* Decode and verify the frames. With `into`, their chunks are left there, back to back, whole words each. With
 * `delivery`, those that are intact are delivered, and a write that fails ends the work.
 *
 * faults[i] is what is wrong with frame i, or NULL. Returns how many have a fault, or -1 if memory has run out. */
CW_EXPORT long cw_decode(ZSTD_DCtx *context, const struct cw_frames *frames, uint8_t *into, struct cw_delivery *delivery,
			 const char **faults)
{
	struct cw_cipher *cipher = frames->secret ? cw_cipher_new(frames->secret) : NULL;
	long faulty = 0;

	if (frames->secret && !cipher)
		return -1;
	for (size_t i = 0; i < frames->count; i++) {
		const uint8_t *chunk = NULL;

		faults[i] = read_frame(context, cipher, frames, i, into, &chunk);
		if (faults[i])
			faulty++;
		else if (delivery && !cw_deliver_chunk(delivery, frames->row + i, chunk, frames->raw[i]))
			break;
		if (into)
			into += frames->raw[i];
	}
	if (delivery)
		cw_end_delivery(delivery);
	cw_cipher_free(cipher);
	return faulty;
}
