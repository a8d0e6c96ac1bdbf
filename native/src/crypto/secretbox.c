/* secretbox.c - seals and opens datagrams in place with libsodium's secretbox, XSalsa20-Poly1305.
 *
 *     nonce (24): role byte | 15 zeros | field (8)
 *
 * crypto.h explains these terms. Ref: docs/protocol/sleeve.md#encrypted-datagrams.
 */
#include <sodium.h>

#include "crypto.h"

static void put_nonce(uint8_t nonce[crypto_secretbox_NONCEBYTES], uint8_t role, const uint8_t *data)
{
    memset(nonce, 0, 16);
    nonce[0] = role;
    memcpy(nonce + 16, data + WN_FIELD_AT, 8);
}

void wn_secretbox_seal(const uint8_t key[WN_KEY_LEN], uint8_t role, uint8_t *data, uint32_t len)
{
    uint8_t nonce[crypto_secretbox_NONCEBYTES];
    put_nonce(nonce, role, data);
    crypto_secretbox_detached(data + WN_BOX_AT, data + WN_TAG_AT, data + WN_BOX_AT, len - WN_BOX_AT, nonce, key);
}

bool wn_secretbox_open(const uint8_t key[WN_KEY_LEN], uint8_t role, uint8_t *data, uint32_t len)
{
    uint8_t nonce[crypto_secretbox_NONCEBYTES];
    uint8_t *text = data + WN_BOX_AT;
    put_nonce(nonce, role, data);
    return crypto_secretbox_open_detached(text, text, data + WN_TAG_AT, len - WN_BOX_AT, nonce, key) == 0;
}
