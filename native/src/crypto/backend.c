/* backend.c - initialises the crypto libraries, and manages each batch's scratch memory for AES-GCM. */
#include <sodium.h>
#include <stdlib.h>

#include "crypto.h"

static int portable; /* atomic */
static pthread_once_t init_once = PTHREAD_ONCE_INIT;
static bool initialised;
/* The list of all scratch areas. They hold copies of AES-GCM subkeys, and a batch may stay unused for days. So when a
 * key is dropped, wn_scratch_wipe_all has to find these copies and wipe them. */
static wn_scratch *scratches;
static pthread_mutex_t scratches_lock = PTHREAD_MUTEX_INITIALIZER;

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
    pthread_mutex_lock(&scratches_lock);
    scratch->next = scratches;
    scratches = scratch;
    pthread_mutex_unlock(&scratches_lock);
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
    pthread_mutex_lock(&scratches_lock);
    wn_scratch **link = &scratches;
    while (*link != scratch)
        link = &(*link)->next;
    *link = scratch->next;
    pthread_mutex_unlock(&scratches_lock);
    EVP_CIPHER_CTX_free(scratch->gcm);
    sodium_memzero(scratch, sizeof *scratch);
    free(scratch);
}

void wn_scratch_wipe_all(const wn_datapath *dp)
{
    pthread_mutex_lock(&scratches_lock);
    for (wn_scratch *scratch = scratches; scratch; scratch = scratch->next) {
        if (__atomic_load_n(&scratch->user, __ATOMIC_RELAXED) != dp)
            continue;
        EVP_CIPHER_CTX_reset(scratch->gcm);
        scratch->gcm_keyed = false;
        sodium_memzero(scratch->gcm_raw, sizeof scratch->gcm_raw);
        sodium_memzero(&scratch->key, sizeof scratch->key);
        __atomic_store_n(&scratch->user, NULL, __ATOMIC_RELAXED);
    }
    pthread_mutex_unlock(&scratches_lock);
}
