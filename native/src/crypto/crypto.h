/* crypto.h - declares what the stages that seal (encrypt) and open (decrypt) datagrams share with the two ciphers.
 *
 * weft_crypto.h shows the layout of a sealed datagram. The files of this directory use these terms:
 *
 *   session   the keys, sequence numbers and replay windows that a forwarder has for one neighbour
 *   channel   the datagrams with DF, or those without DF; each channel has its own sequence numbers
 *   field     the 8 bytes of a datagram that hold the channel's bit and the sequence number; a part of the nonce
 *   role      a byte of the nonce that separates the two directions: it says whether the sender dialled the connection
 *   box       a datagram that is being sealed or opened, as NaCl calls it
 *   epoch     a range of 2^20 sequence numbers; AES-GCM derives a subkey for each direction, channel and epoch
 */
#ifndef WEFT_CRYPTO_INTERNAL_H
#define WEFT_CRYPTO_INTERNAL_H

#include <openssl/evp.h>
#ifdef WEFT_IPSEC_MB
#include <intel-ipsec-mb.h>
#endif

#include "session.h"

#define WN_FIELD_AT 6u
#define WN_TAG_AT 14u
#define WN_TAG_LEN 16u
#define WN_BOX_AT 30u      /* offset of the records' ciphertext */
#define WN_BATCH_BOXES 16u /* maximum number of datagrams that are opened together */
#define WN_DIALLER 0x80u   /* the role of the end that dialled; the other end has 0 */
#define WN_SEQUENCE_END (1ull << WN_SEQUENCE_BITS)

/* Several datagrams with the same key. */
typedef struct wn_boxes {
    uint8_t *data[WN_BATCH_BOXES];
    uint32_t len[WN_BATCH_BOXES]; /* length of the whole datagram */
    uint8_t good[WN_BATCH_BOXES]; /* result of opening: 1 if the datagram is authentic */
    uint32_t n;
} wn_boxes;

/* The AES-GCM subkey of one epoch. */
typedef struct wn_gcm_key {
#ifdef WEFT_IPSEC_MB
    _Alignas(64) struct gcm_key_data expanded; /* the size of this struct differs between versions of IPsec-MB */
#endif
    uint8_t raw[WN_KEY_LEN];
    uint64_t epoch;
    bool valid;
#ifdef WEFT_IPSEC_MB
    IMB_MGR *manager; /* the IPsec-MB manager that has expanded the key; NULL: OpenSSL is used */
#endif
} wn_gcm_key;

/* The memory that a batch needs to run AES-GCM. It is allocated at first use; only the batch's thread uses it. */
struct wn_scratch {
    EVP_CIPHER_CTX *gcm; /* OpenSSL's context, whose current key is gcm_raw */
    uint8_t gcm_raw[WN_KEY_LEN];
    bool gcm_keyed;
    wn_gcm_key key;
    const wn_datapath *user; /* atomic; the datapath whose subkeys may be in this memory; NULL: it has been wiped */
    wn_scratch *next;        /* the next element in the list of all scratch areas */
};

/* The role and the GCM subkeys of one direction. */
typedef struct wn_direction {
    uint8_t role;         /* WN_DIALLER if the sender dialled */
    wn_gcm_key gcm[2][2]; /* indexed by channel, and by the parity of the epoch */
} wn_direction;

struct wn_session {
    uint8_t cipher;
    uint8_t outbound;
    uint32_t generation; /* identifies the session in wn_msg.key; never 0, and unchanged by a key renewal */
    uint8_t key[WN_KEY_LEN];
    pthread_mutex_t tx_lock; /* protects tx.gcm */
    pthread_mutex_t rx_lock; /* protects rx.gcm and windows */
    uint64_t next[2];        /* atomic: sequence number of the next datagram, by channel */
    wn_direction tx, rx;
    wn_window *windows[2];
    wn_session *spare; /* during a key renewal: the session of the next or previous key, used only for receiving */
};

wn_session *wn_session_new(int cipher, const uint8_t key[WN_KEY_LEN], int outbound);
wn_scratch *wn_scratch_new(void);
bool wn_crypto_init(void);
bool wn_crypto_portable(void);

/* secretbox.c: XSalsa20-Poly1305. Seal the datagram of `len` bytes at `data`, whose field is already set. */
void wn_secretbox_seal(const uint8_t key[WN_KEY_LEN], uint8_t role, uint8_t *data, uint32_t len);
/* Open a datagram in place. Return false if it is not authentic; it then stays unchanged. */
bool wn_secretbox_open(const uint8_t key[WN_KEY_LEN], uint8_t role, uint8_t *data, uint32_t len);

/* gcm.c: AES-256-GCM. Derive the subkey for one direction, channel and epoch. */
void wn_gcm_derive(wn_gcm_key *out, const uint8_t key[WN_KEY_LEN], uint8_t role, int df, uint64_t epoch);
/* Seal the datagram of `len` bytes at `data`, whose name and field are already set. The plaintext is read from
 * `records`, which is either data + WN_BOX_AT or a separate buffer. Return false if the library fails. */
bool wn_gcm_seal(wn_scratch *scratch, const wn_gcm_key *key, uint8_t role, uint8_t *data, uint32_t len,
                 const uint8_t *records);
/* Open the boxes first..end-1 in place, and set their good[]. A datagram that is not authentic stays unchanged. */
void wn_gcm_open(wn_scratch *scratch, const wn_gcm_key *key, uint8_t role, wn_boxes *boxes, uint32_t first,
                 uint32_t end);

#endif
