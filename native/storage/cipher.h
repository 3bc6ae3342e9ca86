/* Encrypts and decrypts the frames of a pack with AES-256-GCM, as storage/encryption/cipher.py describes. */
#ifndef CW_STORAGE_CIPHER_H
#define CW_STORAGE_CIPHER_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define CW_TAG_SIZE 16
/* A pack's key, followed by its salt. */
#define CW_SECRET_SIZE 64

/* The cipher of one pack, for one thread. */
struct cw_cipher;

/* Take OpenSSL's functions from `file`, which is libcrypto or a library that needs it. Returns whether it has them.
 * It must succeed once before the other functions are used, and not run beside them. */
bool cw_load_libcrypto(const char *file);

/* Returns NULL if memory runs out. */
struct cw_cipher *cw_cipher_new(const uint8_t secret[CW_SECRET_SIZE]);
void cw_cipher_free(struct cw_cipher *cipher);

/* Encrypt the frame that belongs at `offset` of the pack, and write size + CW_TAG_SIZE bytes to `sealed`. The two
 * buffers are the same or do not overlap. Returns false if OpenSSL fails. */
bool cw_seal(struct cw_cipher *cipher, uint64_t offset, const uint8_t *plain, size_t size, uint8_t *sealed);

/* The reverse; `stored` includes the tag. Returns false if the frame is not authentic: `plain` is garbage then. */
bool cw_open(struct cw_cipher *cipher, uint64_t offset, const uint8_t *sealed, size_t stored, uint8_t *plain);

#endif
