/* AES-256-GCM by OpenSSL's libcrypto, 1.1 or newer.
 *
 * It is loaded at run time. So one wheel fits every version, the system's security updates apply, and commands on a
 * repository without encryption never load it. */
#include "cipher.h"

#include <dlfcn.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>

#include "export.h"

#define KEY_SIZE 32
#define SALT_SIZE (CW_SECRET_SIZE - KEY_SIZE)
#define NONCE_SIZE 12

/* EVP_CTRL_AEAD_GET_TAG and EVP_CTRL_AEAD_SET_TAG of openssl/evp.h */
enum { GET_TAG = 0x10, SET_TAG = 0x11 };

static struct {
	const void *(*aes_256_gcm)(void);
	void *(*CIPHER_CTX_new)(void);
	void (*CIPHER_CTX_free)(void *context);
	int (*CIPHER_CTX_ctrl)(void *context, int command, int size, void *data);
	int (*CipherInit_ex)(void *context, const void *cipher, void *engine, const uint8_t *key, const uint8_t *nonce,
			     int encrypt);
	int (*CipherUpdate)(void *context, uint8_t *out, int *written, const uint8_t *in, int size);
	int (*CipherFinal_ex)(void *context, uint8_t *out, int *written);
} evp;

struct cw_cipher {
	void *context;
	/* The associated data: the pack's salt, then the frame's nonce. */
	uint8_t associated[SALT_SIZE + NONCE_SIZE];
};

CW_EXPORT bool cw_load_libcrypto(const char *file)
{
	void *library = dlopen(file, RTLD_NOW);

#define FIND(name) (evp.name = dlsym(library, "EVP_" #name))
	return library && FIND(aes_256_gcm) && FIND(CIPHER_CTX_new) && FIND(CIPHER_CTX_free) && FIND(CIPHER_CTX_ctrl) &&
	       FIND(CipherInit_ex) && FIND(CipherUpdate) && FIND(CipherFinal_ex);
}

struct cw_cipher *cw_cipher_new(const uint8_t secret[CW_SECRET_SIZE])
{
	struct cw_cipher *cipher = calloc(1, sizeof(*cipher));

	if (!cipher)
		return NULL;
	memcpy(cipher->associated, secret + KEY_SIZE, SALT_SIZE);
	cipher->context = evp.CIPHER_CTX_new();
	if (cipher->context && evp.CipherInit_ex(cipher->context, evp.aes_256_gcm(), NULL, secret, NULL, 1) == 1)
		return cipher;
	cw_cipher_free(cipher);
	return NULL;
}

void cw_cipher_free(struct cw_cipher *cipher)
{
	if (cipher)
		evp.CIPHER_CTX_free(cipher->context);
	free(cipher);
}

/* Begin a frame, and encrypt or decrypt all of its bytes. */
static bool transform(struct cw_cipher *cipher, bool encrypt, uint64_t offset, const uint8_t *in, size_t size,
		      uint8_t *out)
{
	uint8_t *nonce = cipher->associated + SALT_SIZE;
	int written;

	memcpy(nonce, &offset, sizeof(offset)); /* little-endian; the rest stays zero */
	return size <= INT_MAX && evp.CipherInit_ex(cipher->context, NULL, NULL, NULL, nonce, encrypt) == 1 &&
	       evp.CipherUpdate(cipher->context, NULL, &written, cipher->associated, sizeof(cipher->associated)) == 1 &&
	       (!size || evp.CipherUpdate(cipher->context, out, &written, in, (int)size) == 1);
}

bool cw_seal(struct cw_cipher *cipher, uint64_t offset, const uint8_t *plain, size_t size, uint8_t *sealed)
{
	int written;

	return transform(cipher, true, offset, plain, size, sealed) &&
	       evp.CipherFinal_ex(cipher->context, sealed + size, &written) == 1 &&
	       evp.CIPHER_CTX_ctrl(cipher->context, GET_TAG, CW_TAG_SIZE, sealed + size) == 1;
}

bool cw_open(struct cw_cipher *cipher, uint64_t offset, const uint8_t *sealed, size_t stored, uint8_t *plain)
{
	uint8_t tag[CW_TAG_SIZE];
	int written;

	if (stored < CW_TAG_SIZE)
		return false;
	memcpy(tag, sealed + stored - CW_TAG_SIZE, CW_TAG_SIZE);
	return transform(cipher, false, offset, sealed, stored - CW_TAG_SIZE, plain) &&
	       evp.CIPHER_CTX_ctrl(cipher->context, SET_TAG, CW_TAG_SIZE, tag) == 1 &&
	       evp.CipherFinal_ex(cipher->context, tag, &written) == 1;
}
