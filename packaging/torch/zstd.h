/* What native/storage uses of libzstd's stable interface (1.4.0 and later), for builds without libzstd's header. */
#pragma once

#include <stddef.h>

typedef struct cw_zstd_compressor ZSTD_CCtx;
typedef struct cw_zstd_decompressor ZSTD_DCtx;
typedef enum { ZSTD_c_compressionLevel = 100, ZSTD_c_minMatch = 105 } ZSTD_cParameter;

/* At least ZSTD_compressBound(size), as a constant. */
#define ZSTD_COMPRESSBOUND(size) ((size) + (size) / 256 + 64)

ZSTD_CCtx *ZSTD_createCCtx(void);
size_t ZSTD_freeCCtx(ZSTD_CCtx *);
size_t ZSTD_CCtx_setParameter(ZSTD_CCtx *, ZSTD_cParameter, int value);
size_t ZSTD_compressBound(size_t size);
size_t ZSTD_compress2(ZSTD_CCtx *, void *target, size_t room, const void *data, size_t size);

unsigned long long ZSTD_getFrameContentSize(const void *frame, size_t stored);
size_t ZSTD_findFrameCompressedSize(const void *frame, size_t stored);
size_t ZSTD_decompressDCtx(ZSTD_DCtx *, void *target, size_t room, const void *frame, size_t stored);

unsigned ZSTD_isError(size_t result);
const char *ZSTD_getErrorName(size_t result);
