/* backend.c - initialises the crypto libraries, and makes the per-batch contexts that the ciphers work in. */
#include <sodium.h>
#include <stdlib.h>

#include "crypto.h"

static int portable; /* atomic */
static pthread_once_t init_once = PTHREAD_ONCE_INIT;
static bool initialised;

static void init(void) { initialised = sodium_init() >= 0; }

bool wn_crypto_init(void)
{
    pthread_once(&init_once, init);
    return initialised;
}

bool wn_crypto_portable(void) { return __atomic_load_n(&portable, __ATOMIC_RELAXED) != 0; }
void wn_cipher_set_portable(int on) { __atomic_store_n(&portable, on, __ATOMIC_RELAXED); }

wn_scratch *wn_scratch_new(void)
{
    wn_scratch *scratch = NULL;
    if (!wn_crypto_init() || posix_memalign((void **)&scratch, 64, sizeof *scratch))
        return NULL;
    memset(scratch, 0, sizeof *scratch);
    EVP_MAC *poly = EVP_MAC_fetch(NULL, "POLY1305", NULL);
    if (poly)
        scratch->poly = EVP_MAC_CTX_new(poly); /* if NULL, libsodium's Poly1305 is used */
    EVP_MAC_free(poly);
    scratch->gcm = EVP_CIPHER_CTX_new();
    if (!scratch->gcm) {
        wn_scratch_free(scratch);
        return NULL;
    }
    return scratch;
}

void wn_scratch_free(wn_scratch *scratch)
{
    if (!scratch)
        return;
    EVP_MAC_CTX_free(scratch->poly);
    EVP_CIPHER_CTX_free(scratch->gcm);
    sodium_memzero(scratch, sizeof *scratch);
    free(scratch);
}
