/* crypto.h - types and functions that the sealing and opening stages share with the two ciphers. */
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
#define WN_BOX_AT 30u      /* ciphertext of the records */
#define WN_BATCH_BOXES 16u /* datagrams that one call of a cipher processes */
#define WN_DIALLER 0x80u   /* role byte at the beginning of both nonces */
#define WN_SEQUENCE_END (1ull << WN_SEQUENCE_BITS)

/* Several datagrams with the same key. */
typedef struct wn_boxes {
    uint8_t *data[WN_BATCH_BOXES];
    uint32_t len[WN_BATCH_BOXES]; /* whole datagram */
    uint8_t good[WN_BATCH_BOXES]; /* opening: 1 if authentic */
    uint32_t n;
} wn_boxes;

/* The AES-GCM subkey of one epoch. */
typedef struct wn_gcm_key {
#ifdef WEFT_IPSEC_MB
    _Alignas(64) struct gcm_key_data expanded; /* its size differs between versions */
#endif
    uint8_t raw[WN_KEY_LEN];
    uint64_t epoch;
    bool valid;
#ifdef WEFT_IPSEC_MB
    IMB_MGR *manager; /* that has expanded it; NULL: OpenSSL is used */
#endif
} wn_gcm_key;

/* The memory that a batch needs to run ciphers; made at first use, and used only by the batch's thread. */
struct wn_scratch {
    EVP_MAC_CTX *poly;
    EVP_CIPHER_CTX *gcm; /* OpenSSL's, keyed with gcm_raw */
    uint8_t gcm_raw[WN_KEY_LEN];
    bool gcm_keyed;
    wn_gcm_key key;
    uint8_t poly_keys[WN_BATCH_BOXES][32];
    const wn_datapath *user; /* atomic: the data path under whose read lock it was last used; NULL: wiped */
    wn_scratch *next;        /* in the list of all */
};

/* The keys of one direction, for secretbox and GCM. */
typedef struct wn_direction {
    uint8_t role; /* WN_DIALLER if the sender dialled */
    uint8_t salsa_key[WN_KEY_LEN];
    wn_gcm_key gcm[2][2]; /* channel, epoch parity */
} wn_direction;

struct wn_session {
    uint8_t cipher;
    uint8_t outbound;
    uint32_t generation; /* never 0; a renewal keeps it */
    uint8_t key[WN_KEY_LEN];
    pthread_mutex_t tx_lock; /* protects tx.gcm */
    pthread_mutex_t rx_lock; /* protects rx.gcm and windows */
    uint64_t next[2];        /* atomic: sequence number of the next datagram, by channel */
    wn_direction tx, rx;
    wn_window *windows[2];
    wn_session *spare; /* during a renewal: the next key or the previous one, for receiving only */
};

wn_session *wn_session_new(int cipher, const uint8_t key[WN_KEY_LEN], int outbound);
wn_scratch *wn_scratch_new(void);
bool wn_crypto_init(void);
bool wn_crypto_portable(void);

/* secretbox.c: XSalsa20-Poly1305. The first 16 nonce bytes are the same for all datagrams of a direction, so
 * HSalsa20 runs only once per key. Each datagram then needs Salsa20 with the field as nonce. */
void wn_secretbox_key(uint8_t out[WN_KEY_LEN], const uint8_t key[WN_KEY_LEN], uint8_t role);
void wn_secretbox_seal(wn_scratch *scratch, const uint8_t salsa_key[WN_KEY_LEN], wn_boxes *boxes);
/* Check the tags and set good[]; the text stays sealed until wn_secretbox_decrypt. */
void wn_secretbox_verify(wn_scratch *scratch, const uint8_t salsa_key[WN_KEY_LEN], wn_boxes *boxes);
void wn_secretbox_decrypt(const uint8_t salsa_key[WN_KEY_LEN], wn_boxes *boxes);

/* gcm.c: AES-256-GCM, a subkey per direction, channel and 2^20 datagrams. */
void wn_gcm_derive(wn_gcm_key *out, const uint8_t key[WN_KEY_LEN], uint8_t role, int df, uint64_t epoch);
/* Seal the datagram of `len` bytes at `data`, whose name and field are set. Its records are at `records`, which is
 * either in their place or apart from the datagram. False: the library failed. */
bool wn_gcm_seal(wn_scratch *scratch, const wn_gcm_key *key, uint8_t role, uint8_t *data, uint32_t len,
                 const uint8_t *records);
/* Open the datagrams from `first` to before `end`, and set good[]; those that are not authentic stay unchanged. */
void wn_gcm_open(wn_scratch *scratch, const wn_gcm_key *key, uint8_t role, wn_boxes *boxes, uint32_t first,
                 uint32_t end);

/* salsa_x86.c: 16 blocks at once. Each lane XORs one 64-byte block of key stream into dst, for the bytes whose
 * bit is set in mask; head, if not NULL, gets the block's first 32 bytes. */
typedef struct wn_salsa_lane {
    const uint8_t *nonce; /* 8 bytes */
    uint32_t counter;
    uint8_t *dst;
    uint64_t mask;
    uint8_t *head;
} wn_salsa_lane;
#if defined(__x86_64__)
#define WN_SALSA_X86 1
void wn_salsa20_avx512(const uint8_t key[WN_KEY_LEN], const wn_salsa_lane lanes[16]);
#endif

#endif
