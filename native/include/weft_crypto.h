/* weft_crypto.h - keys, replay windows, and the stages that seal (encrypt) and open (decrypt) datagrams.
 * Included by weft_native.h.
 *
 * This is an encrypted datagram (docs/protocol/sleeve.md#ciphers; docs/protocol/sleeve.md#encrypted-datagrams):
 *
 *     0             6                         14           30
 *    +-------------+-------------------------+------------+------------------------+
 *    | sender name | DF bit (63) + sequence  | tag        | ciphertext of records  |
 *    +-------------+-------------------------+------------+------------------------+
 *
 * Compared with an unencrypted datagram, it has WN_SEAL_LEN more bytes after the sender's name. Both ciphers
 * use this format.
 */
#ifndef WEFT_CRYPTO_H
#define WEFT_CRYPTO_H

#include <stddef.h>
#include <stdint.h>

#include "weft_datapath.h"

#define WN_SEAL_LEN 24
#define WN_SEALED_MIN 30 /* length of a sealed datagram without records */
#define WN_KEY_LEN 32
#define WN_SEQUENCE_BITS 63
#define WN_WINDOW_BITS 20 /* a replay window has 2^20 datagrams, which also share one GCM subkey */

enum { WN_CIPHER_NONE = 0, WN_CIPHER_SECRETBOX = 1, WN_CIPHER_GCM = 2 };

/* ---- choice of cipher and implementation ---------------------------------------------------------- */
/* Return 1 if this CPU runs the cipher fast enough to offer it. AES-256-GCM needs AES instructions. */
int wn_cipher_offered(int cipher);
/* Return the name of the implementation for this CPU, such as "ipsec-mb" or "openssl"; "" for an unknown cipher. */
const char *wn_cipher_backend(int cipher);
/* With 1, use OpenSSL for AES-GCM even if IPsec-MB is there, for comparison. With 0, use the fastest code. */
void wn_cipher_set_portable(int portable);

/* ---- replay window (docs/protocol/sleeve.md#replay-window); memory is allocated as numbers are used ---- */
typedef struct wn_window wn_window;
wn_window *wn_window_new(void);
void wn_window_free(wn_window *window);
/* Return 1 and mark a sequence number as used if it is new. Return 0 if it was used before, or is too old. Call this
 * only for authenticated datagrams. */
int wn_window_accept(wn_window *window, uint64_t sequence);
uint64_t wn_window_current(const wn_window *window);
size_t wn_window_bytes(const wn_window *window);

/* ---- one datagram, for slow paths and tests ------------------------------------------------------------ */
/* Seal a datagram of `len` bytes in place. It has the sender's name at offset 0, and the records at WN_SEALED_MIN.
 * `sender_dialled` is 1 if the sender dialled the TCP connection. `field` has the DF bit and the sequence number; the
 * caller must never repeat it with the same key. Return WN_OK, WN_ERR_RANGE or WN_ERR_NOMEM. */
int wn_datagram_seal(int cipher, const uint8_t key[32], int sender_dialled, uint64_t field, uint8_t *data, size_t len);
/* Open a datagram in place. Return WN_OK, WN_ERR_TRUNCATED if it is too short, or WN_ERR_RANGE if it is not authentic;
 * in that case the data are unchanged. */
int wn_datagram_open(int cipher, const uint8_t key[32], int sender_dialled, uint8_t *data, size_t len);

/* ---- keys in the caller's memory (docs/protocol/members.md#key-renewal) ------------------------------ */
/* The lowest first byte of a renewal message. An MTU test of the same length has a lower value in that byte. */
#define WN_RENEWAL_KIND_MIN 6
void wn_key_random(uint8_t key[32]);
void wn_key_public(uint8_t out[32], const uint8_t secret[32]);
/* Compute out = HMAC-SHA256(key, context | X25519(secret, their_public)). Return WN_ERR_RANGE if `their_public` is a
 * point of low order. */
int wn_key_derive(uint8_t out[32], const uint8_t key[32], const uint8_t secret[32], const uint8_t their_public[32],
                  const uint8_t *context, size_t len);
/* Seal or open a message with secretbox. A box is 16 bytes longer than its message, and `len` is the length of the
 * input. wn_message_open returns WN_ERR_RANGE if the box is not authentic. */
void wn_message_seal(uint8_t *box, const uint8_t *message, size_t len, const uint8_t nonce[24], const uint8_t key[32]);
int wn_message_open(uint8_t *message, const uint8_t *box, size_t len, const uint8_t nonce[24], const uint8_t key[32]);

/* ---- keys of forwarders; a forwarder sends datagrams to one peer (weft_datapath.h) ----------------------- */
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
/* Encrypt the datagrams to and from this neighbour from now on, and adjust the forwarder's overhead to the cipher. The
 * forwarder must be set already. `outbound` is 1 if we dialled. Setting the current key again changes nothing. A key
 * that any forwarder has used before is refused with WN_ERR_RANGE, because its nonces would repeat. WN_CIPHER_NONE
 * turns encryption off, and ignores `key`. */
int wn_forwarder_set_key(wn_datapath *dp, uint16_t forwarder, int cipher, const uint8_t key[32], int outbound);
/* Set a key like wn_forwarder_set_key, for a connection that replaces an earlier connection or a direct path. `former`
 * is the replaced forwarder: either this same forwarder, or that of the peer's direct path, which is then cleared. The
 * former key, or the path's VNI, stays valid until wn_forwarder_forget_former. Frames are sent with the former key
 * until a received datagram shows that the neighbour has the new key. */
int wn_forwarder_succeed(wn_datapath *dp, uint16_t forwarder, uint16_t former, int cipher, const uint8_t key[32],
                         int outbound);
int wn_forwarder_forget_former(wn_datapath *dp, uint16_t forwarder);
/* Accept datagrams with this spare key in addition to the current key. The spare key must never have been used; NULL
 * means no spare key. The previous spare key is wiped. Return WN_ERR_RANGE if the forwarder has no current key. */
int wn_forwarder_set_spare_key(wn_datapath *dp, uint16_t forwarder, const uint8_t key[32]);
/* Swap the current key and the spare key, each with its sequence numbers and replay windows. Messages that are already
 * queued are sealed with the new current key. Return WN_ERR_RANGE if there is no spare key. */
int wn_forwarder_swap_keys(wn_datapath *dp, uint16_t forwarder);
/* Advance the next sequence number of one channel: the datagrams with DF, or those without. Return WN_ERR_RANGE if
 * `next` would move it backwards. */
int wn_forwarder_set_sequence(wn_datapath *dp, uint16_t forwarder, int df, uint64_t next);
int wn_forwarder_get_session(wn_datapath *dp, uint16_t forwarder, wn_session_info *out);
/* Continue the session (key, sequence numbers and replay windows) of another process, which no longer uses it. No
 * sequence number is sent twice, and none that the other process received is accepted again. Return WN_ERR_RANGE if the
 * forwarder has no session, or if it has already used higher numbers than those in `from`. */
int wn_forwarder_resume(wn_datapath *dp, uint16_t forwarder, const wn_session_info *from);

/* ---- stages -------------------------------------------------------------------------------------------------- */
/* Add a message of one datagram to the batch, for special frames. `records` is in wire format, without the sender's
 * name. Return WN_OK, WN_ERR_FULL, or WN_ERR_RANGE if there is no such forwarder or the records are too long. */
int wn_batch_put_message(wn_datapath *dp, wn_batch *batch, uint16_t forwarder, int df, const uint8_t *records,
                         size_t len);
/* Seal every message for an encrypted neighbour, into the batch's own memory. A message that cannot be sealed is
 * dropped and counted, and never sent unencrypted. Return the number of remaining messages. */
int wn_seal(wn_datapath *dp, wn_batch *batch);
/* Open every received datagram from an encrypted neighbour, in place. Datagrams that are not authentic or are replays
 * are counted, and wn_decap skips them. Return the number of datagrams opened. */
int wn_open(wn_datapath *dp, wn_batch *batch);

#endif
