/* weft_crypto.h - keys, replay windows and the two stages that seal and open. Included by weft_native.h.
 *
 * An encrypted datagram (docs/protocol/sleeve.md#ciphers; docs/protocol/sleeve.md#encrypted-datagrams):
 *
 *     0             6                         14           30
 *    +-------------+-------------------------+------------+------------------------+
 *    | sender name | DF bit (63) + sequence  | tag        | ciphertext of records  |
 *    +-------------+-------------------------+------------+------------------------+
 *
 * It is an unencrypted datagram with WN_SEAL_LEN more bytes after the sender's name. Both ciphers use this form.
 */
#ifndef WEFT_CRYPTO_H
#define WEFT_CRYPTO_H

#include <stddef.h>
#include <stdint.h>

#include "weft_datapath.h"

#define WN_SEAL_LEN 24
#define WN_SEALED_MIN 30 /* sealed datagram without records */
#define WN_KEY_LEN 32
#define WN_SEQUENCE_BITS 63
#define WN_WINDOW_BITS 20 /* a window has 2^20 datagrams, which also share one GCM subkey */

enum { WN_CIPHER_NONE = 0, WN_CIPHER_SECRETBOX = 1, WN_CIPHER_GCM = 2 };

/* ---- choice of cipher and implementation ---------------------------------------------------------- */
/* 1 if this CPU runs the cipher fast enough to offer it (AES-256-GCM: only with AES instructions). */
int wn_cipher_offered(int cipher);
/* The implementation that this CPU uses, e.g. "avx512" or "openssl"; "" for an unknown cipher. */
const char *wn_cipher_backend(int cipher);
/* 1: use only the portable code of libsodium and OpenSSL, for comparison; 0: use the fastest code. */
void wn_cipher_set_portable(int portable);

/* ---- replay window (docs/protocol/sleeve.md#replay-window); memory is allocated as numbers are used ---- */
typedef struct wn_window wn_window;
wn_window *wn_window_new(void);
void wn_window_free(wn_window *window);
/* 1: the number is new and now counts as used. 0: used before, or too old. Only for authenticated datagrams. */
int wn_window_accept(wn_window *window, uint64_t sequence);
uint64_t wn_window_current(const wn_window *window);
size_t wn_window_bytes(const wn_window *window);

/* ---- one datagram, for slow paths and tests ------------------------------------------------------------ */
/* Seal in place: the sender's name is at 0, records at WN_SEALED_MIN, len covers all. sender_dialled: 1 if the
 * sender dialled the TCP connection. field: DF bit and sequence number; the caller must never repeat it under
 * the same key. Returns WN_OK, WN_ERR_RANGE or WN_ERR_NOMEM. */
int wn_datagram_seal(int cipher, const uint8_t key[32], int sender_dialled, uint64_t field, uint8_t *data, size_t len);
/* Open in place. WN_OK; WN_ERR_TRUNCATED: too short; WN_ERR_RANGE: not authentic, data unchanged. */
int wn_datagram_open(int cipher, const uint8_t key[32], int sender_dialled, uint8_t *data, size_t len);

/* ---- keys in the caller's memory (docs/protocol/members.md#key-renewal) -------------------------------------------
 */
#define WN_RENEWAL_KIND_MIN 6 /* the first byte of a message; an MTU test has a lower one there */
void wn_key_random(uint8_t key[32]);
void wn_key_public(uint8_t out[32], const uint8_t secret[32]);
/* out = HMAC-SHA256(key, context | X25519(secret, their_public)). WN_ERR_RANGE: their_public has low order. */
int wn_key_derive(uint8_t out[32], const uint8_t key[32], const uint8_t secret[32], const uint8_t their_public[32],
                  const uint8_t *context, size_t len);
/* Secretbox; a box is 16 bytes longer than its message, and len is that of the input. WN_ERR_RANGE: not authentic. */
void wn_message_seal(uint8_t *box, const uint8_t *message, size_t len, const uint8_t nonce[24], const uint8_t key[32]);
int wn_message_open(uint8_t *message, const uint8_t *box, size_t len, const uint8_t nonce[24], const uint8_t key[32]);

/* ---- keys of forwarders ---------------------------------------------------------------------------------- */
typedef struct wn_session_info {
    uint8_t cipher;
    uint8_t outbound;
    uint64_t next_df; /* sequence numbers of the next datagrams to send */
    uint64_t next_frag;
    uint64_t window_df; /* current replay windows for received datagrams */
    uint64_t window_frag;
    uint64_t heard_df; /* one more than the highest sequence number we have received */
    uint64_t heard_frag;
} wn_session_info;
/* Encrypt datagrams to and from this neighbour from now on. outbound: 1 if we dialled. The forwarder must be
 * set; its overhead follows the cipher. Setting the present key again changes nothing. A key that any forwarder
 * used before is refused with WN_ERR_RANGE, since its nonces would repeat. WN_CIPHER_NONE: no encryption from
 * now on, the key is ignored. */
int wn_forwarder_set_key(wn_datapath *dp, uint16_t forwarder, int cipher, const uint8_t key[32], int outbound);
/* Do the same for a connection that takes the place of `former`: this forwarder, or that of the peer's direct path,
 * which is cleared. The former key, or the path's VNI, stays valid until wn_forwarder_forget_former. Frames are sent
 * under the former key until a datagram shows that the neighbour has the new one. */
int wn_forwarder_succeed(wn_datapath *dp, uint16_t forwarder, uint16_t former, int cipher, const uint8_t key[32],
                         int outbound);
int wn_forwarder_forget_former(wn_datapath *dp, uint16_t forwarder);
/* Also accept datagrams under this key, which must never have been used; NULL: under the current one alone. The
 * previous spare key is wiped. WN_ERR_RANGE: the forwarder has no key. */
int wn_forwarder_set_spare_key(wn_datapath *dp, uint16_t forwarder, const uint8_t key[32]);
/* Exchange the current key and the spare one, each with its sequence numbers and windows. Queued messages are sealed
 * under the new current key. WN_ERR_RANGE: there is no spare key. */
int wn_forwarder_swap_keys(wn_datapath *dp, uint16_t forwarder);
/* Continue at a higher sequence number on one channel; WN_ERR_RANGE when it is lower than the next. */
int wn_forwarder_set_sequence(wn_datapath *dp, uint16_t forwarder, int df, uint64_t next);
int wn_forwarder_get_session(wn_datapath *dp, uint16_t forwarder, wn_session_info *out);
/* Continue the session of another process that had the same key and no longer uses it: no number is sent twice,
 * and none that it received is accepted again. WN_ERR_RANGE: no session, or numbers below those used here. */
int wn_forwarder_resume(wn_datapath *dp, uint16_t forwarder, const wn_session_info *from);

/* ---- stages -------------------------------------------------------------------------------------------------- */
/* Add a message to the batch: one datagram with these records, which are as on the wire, without sender name.
 * For special frames. Returns WN_OK, WN_ERR_RANGE (no such forwarder, too long) or WN_ERR_FULL. */
int wn_batch_put_message(wn_datapath *dp, wn_batch *batch, uint16_t forwarder, int df, const uint8_t *records,
                         size_t len);
/* Seal every message for an encrypted neighbour, in memory of the batch. Messages that cannot be sealed are
 * dropped and counted; none is sent unencrypted. Returns the number of messages left. */
int wn_seal(wn_datapath *dp, wn_batch *batch);
/* Open every received datagram of an encrypted neighbour, in place. Those that do not open, or repeat, are
 * counted, and wn_decap skips them. Returns the number of datagrams opened. */
int wn_open(wn_datapath *dp, wn_batch *batch);

#endif
