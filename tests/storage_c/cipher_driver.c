/* Frames of many sizes, in memory that ends where they do: they open as they were sealed, and not after any change. */
#include <assert.h>
#include <stdlib.h>
#include <string.h>

#include "../../native/storage/cipher.h"

int main(void)
{
	uint8_t secret[CW_SECRET_SIZE] = { 1, 2, 3 };
	struct cw_cipher *cipher;

	assert(!cw_load_libcrypto("libnothing.so") && !cw_load_libcrypto("libm.so.6"));
	assert(cw_load_libcrypto("libcrypto.so.3") && (cipher = cw_cipher_new(secret)));
	for (size_t size = 1; size < 5000; size += 61) {
		size_t stored = size + CW_TAG_SIZE;
		uint8_t *plain = malloc(size), *sealed = malloc(stored), *opened = malloc(size);

		memset(plain, (int)size, size);
		assert(cw_seal(cipher, size, plain, size, sealed));
		assert(!cw_open(cipher, size + 1, sealed, stored, opened));
		assert(!cw_open(cipher, size, sealed, stored - 1, opened));
		assert(!cw_open(cipher, size, sealed, size % CW_TAG_SIZE, opened));
		sealed[size * 7 % stored] ^= 1;
		assert(!cw_open(cipher, size, sealed, stored, opened));
		sealed[size * 7 % stored] ^= 1;
		assert(cw_open(cipher, size, sealed, stored, opened) && !memcmp(opened, plain, size));
		assert(cw_open(cipher, size, sealed, stored, sealed) && !memcmp(sealed, plain, size));
		free(plain), free(sealed), free(opened);
	}
	cw_cipher_free(cipher);
	cw_cipher_free(NULL);
	return 0;
}
