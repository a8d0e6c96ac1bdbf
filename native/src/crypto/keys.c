/* keys.c - gives Python the primitives for key renewal and for messages over TCP, on keys in the caller's own buffers.
 *
 * PyNaCl has the same primitives, but it takes and returns keys as immutable objects, which cannot be wiped.
 */
#include <sodium.h>

#include "crypto.h"

void wn_key_random(uint8_t key[32])
{
    wn_crypto_init();
    randombytes_buf(key, WN_KEY_LEN);
}

void wn_key_public(uint8_t out[32], const uint8_t secret[32]) { crypto_scalarmult_base(out, secret); }

int wn_key_derive(uint8_t out[32], const uint8_t key[32], const uint8_t secret[32], const uint8_t their_public[32],
                  const uint8_t *context, size_t len)
{
    uint8_t shared[crypto_scalarmult_BYTES];
    crypto_auth_hmacsha256_state state;
    if (crypto_scalarmult(shared, secret, their_public) != 0)
        return WN_ERR_RANGE;
    crypto_auth_hmacsha256_init(&state, key, WN_KEY_LEN);
    crypto_auth_hmacsha256_update(&state, context, len);
    crypto_auth_hmacsha256_update(&state, shared, sizeof shared);
    crypto_auth_hmacsha256_final(&state, out);
    sodium_memzero(shared, sizeof shared);
    sodium_memzero(&state, sizeof state);
    return WN_OK;
}

void wn_message_seal(uint8_t *box, const uint8_t *message, size_t len, const uint8_t nonce[24], const uint8_t key[32])
{
    wn_crypto_init();
    crypto_secretbox_easy(box, message, len, nonce, key);
}

int wn_message_open(uint8_t *message, const uint8_t *box, size_t len, const uint8_t nonce[24], const uint8_t key[32])
{
    wn_crypto_init();
    return crypto_secretbox_open_easy(message, box, len, nonce, key) == 0 ? WN_OK : WN_ERR_RANGE;
}
