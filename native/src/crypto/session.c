/* session.c - manages the sessions of forwarders: their keys, sequence numbers and replay windows.
 *
 * A nonce must never be used twice with the same key. Three rules ensure that: sequence numbers only grow, setting the
 * current key again changes nothing, and keys that were used earlier are refused. A restarted router has lost this
 * state, so the control process must give it new keys.
 *
 * This file also seals and opens single datagrams without a session, for slow paths and tests.
 */
#include <sodium.h>
#include <stdlib.h>

#include "crypto.h"
#include "packets/bytes.h"
#include "tables/tables.h"

static bool fill(wn_session *session, int cipher, const uint8_t key[WN_KEY_LEN], int outbound)
{
    session->cipher = (uint8_t)cipher;
    session->outbound = outbound != 0;
    memcpy(session->key, key, WN_KEY_LEN);
    session->tx.role = outbound ? WN_DIALLER : 0;
    session->rx.role = outbound ? 0 : WN_DIALLER;
    session->windows[0] = wn_window_new();
    session->windows[1] = wn_window_new();
    return session->windows[0] && session->windows[1];
}

wn_session *wn_session_new(int cipher, const uint8_t key[WN_KEY_LEN], int outbound)
{
    static uint32_t generations;
    wn_session *session = NULL;
    if (!wn_crypto_init() || posix_memalign((void **)&session, 64, sizeof *session))
        return NULL;
    memset(session, 0, sizeof *session);
    do
        session->generation = __atomic_add_fetch(&generations, 1, __ATOMIC_RELAXED);
    while (session->generation == 0);
    pthread_mutex_init(&session->tx_lock, NULL);
    pthread_mutex_init(&session->rx_lock, NULL);
    if (!fill(session, cipher, key, outbound)) {
        wn_session_free(session);
        return NULL;
    }
    return session;
}

void wn_session_free(wn_session *session)
{
    if (!session)
        return;
    wn_session_free(session->spare);
    wn_window_free(session->windows[0]);
    wn_window_free(session->windows[1]);
    pthread_mutex_destroy(&session->tx_lock);
    pthread_mutex_destroy(&session->rx_lock);
    sodium_memzero(session, sizeof *session);
    free(session);
}

uint32_t wn_session_generation(const wn_session *session) { return session ? session->generation : 0; }

static uint64_t fingerprint(const uint8_t key[WN_KEY_LEN])
{
    uint8_t digest[crypto_hash_sha256_BYTES];
    crypto_hash_sha256(digest, key, WN_KEY_LEN);
    return wn_load_u64(digest) | 1u; /* never 0, which marks an empty entry */
}

/* Return true if the fingerprint is among those of the last WN_USED_KEYS keys of all forwarders. */
static bool used_before(const wn_datapath *dp, uint64_t key_id)
{
    for (uint32_t i = 0; i < WN_USED_KEYS; i++)
        if (dp->used_keys[i] == key_id)
            return true;
    return false;
}

/* Replace the forwarder's session of its previous connection by `former`, and wipe the replaced session. Frames are
 * then sent with `former`, if any. */
static void set_former(wn_datapath *dp, wn_forwarder *f, wn_session *former)
{
    if (f->former)
        wn_scratch_wipe_all(dp);
    wn_session_free(f->former);
    f->former = former;
    f->sends_former = former != NULL;
}

/* After a change of the connection, keep the key or VNI that the neighbour may still be using. `former` is the replaced
 * forwarder: that of a direct path, `f` itself, or NULL for none. `old` is the session that `f` had before. Return
 * `old` for the caller to free, or NULL if it is kept. */
static wn_session *keep_former(wn_datapath *dp, wn_forwarder *f, wn_forwarder *former, wn_session *old)
{
    if (former && former != f) {
        if (f->session && former->session) {
            set_former(dp, f, former->session);
            memset(former, 0, sizeof *former);
        } else if (!f->session) {
            f->path.vni = former->path.vni;
        }
    } else if (old && (!former || !f->session)) {
        set_former(dp, f, NULL);
    } else if (old && !f->sends_former) { /* With sends_former, the neighbour has never used the key of `old`. */
        set_former(dp, f, old);
        return NULL;
    }
    return old;
}

int wn_forwarder_forget_former(wn_datapath *dp, uint16_t forwarder)
{
    if (forwarder >= WN_NEIGHBOURS_MAX)
        return WN_ERR_RANGE;
    wn_wrlock(&dp->lock);
    set_former(dp, &dp->forwarders[forwarder], NULL);
    dp->forwarders[forwarder].path.vni = 0;
    wn_wrunlock(&dp->lock);
    return WN_OK;
}

int wn_forwarder_set_key(wn_datapath *dp, uint16_t forwarder, int cipher, const uint8_t key[32], int outbound)
{
    return wn_forwarder_succeed(dp, forwarder, WN_FORWARDER_NONE, cipher, key, outbound);
}

int wn_forwarder_succeed(wn_datapath *dp, uint16_t forwarder, uint16_t former, int cipher, const uint8_t key[32],
                         int outbound)
{
    if (forwarder >= WN_FORWARDERS_MAX || cipher < WN_CIPHER_NONE || cipher > WN_CIPHER_GCM ||
        (cipher != WN_CIPHER_NONE && !key) || !wn_crypto_init())
        return WN_ERR_RANGE;
    int result = WN_OK;
    wn_session *old = NULL;
    wn_wrlock(&dp->lock);
    wn_forwarder *f = &dp->forwarders[forwarder];
    if (!f->in_use) {
        result = WN_ERR_RANGE;
    } else if (cipher == WN_CIPHER_NONE) {
        old = f->session;
        f->session = NULL;
    } else if (!f->session || f->session->cipher != cipher || f->session->outbound != (outbound != 0) ||
               sodium_memcmp(f->session->key, key, WN_KEY_LEN) != 0) {
        uint64_t key_id = fingerprint(key);
        wn_session *session = used_before(dp, key_id) ? NULL : wn_session_new(cipher, key, outbound);
        if (session) {
            old = f->session;
            f->session = session;
            dp->used_keys[dp->next_used_key++ % WN_USED_KEYS] = key_id;
        } else {
            result = used_before(dp, key_id) ? WN_ERR_RANGE : WN_ERR_NOMEM;
        }
    }
    if (result == WN_OK) {
        wn_forwarder_size(f, f->mtu, f->session ? WN_OVERHEAD_ENCRYPTED : WN_OVERHEAD_PLAIN);
        old = keep_former(dp, f, former < WN_FORWARDERS_MAX ? &dp->forwarders[former] : NULL, old);
    }
    if (old)
        wn_scratch_wipe_all(dp);
    wn_wrunlock(&dp->lock);
    wn_session_free(old);
    return result;
}

int wn_forwarder_set_spare_key(wn_datapath *dp, uint16_t forwarder, const uint8_t key[32])
{
    if (forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    int result = WN_ERR_RANGE;
    wn_wrlock(&dp->lock);
    wn_session *session = dp->forwarders[forwarder].session;
    if (session) {
        if (session->spare)
            wn_scratch_wipe_all(dp);
        wn_session_free(session->spare);
        session->spare = key ? wn_session_new(session->cipher, key, session->outbound) : NULL;
        result = key && !session->spare ? WN_ERR_NOMEM : WN_OK;
    }
    wn_wrunlock(&dp->lock);
    return result;
}

int wn_forwarder_swap_keys(wn_datapath *dp, uint16_t forwarder)
{
    if (forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    wn_wrlock(&dp->lock);
    wn_session *before = dp->forwarders[forwarder].session;
    wn_session *after = before ? before->spare : NULL;
    if (after) {
        before->spare = NULL;
        after->spare = before;
        after->generation = before->generation;
        dp->forwarders[forwarder].session = after;
    }
    wn_wrunlock(&dp->lock);
    return after ? WN_OK : WN_ERR_RANGE;
}

int wn_forwarder_set_sequence(wn_datapath *dp, uint16_t forwarder, int df, uint64_t next)
{
    if (forwarder >= WN_FORWARDERS_MAX || next > WN_SEQUENCE_END)
        return WN_ERR_RANGE;
    int result = WN_ERR_RANGE;
    wn_wrlock(&dp->lock);
    wn_session *session = dp->forwarders[forwarder].session;
    if (session && next >= session->next[df != 0]) {
        session->next[df != 0] = next;
        result = WN_OK;
    }
    wn_wrunlock(&dp->lock);
    return result;
}

int wn_forwarder_get_session(wn_datapath *dp, uint16_t forwarder, wn_session_info *out)
{
    if (forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    memset(out, 0, sizeof *out);
    wn_rdlock(&dp->lock);
    wn_session *session = dp->forwarders[forwarder].session;
    if (session) {
        out->cipher = session->cipher;
        out->outbound = session->outbound;
        out->next_frag = __atomic_load_n(&session->next[0], __ATOMIC_RELAXED);
        out->next_df = __atomic_load_n(&session->next[1], __ATOMIC_RELAXED);
        pthread_mutex_lock(&session->rx_lock);
        out->window_frag = wn_window_current(session->windows[0]);
        out->window_df = wn_window_current(session->windows[1]);
        out->heard_frag = wn_window_next(session->windows[0]);
        out->heard_df = wn_window_next(session->windows[1]);
        pthread_mutex_unlock(&session->rx_lock);
    }
    wn_rdunlock(&dp->lock);
    return WN_OK;
}

int wn_forwarder_resume(wn_datapath *dp, uint16_t forwarder, const wn_session_info *from)
{
    if (forwarder >= WN_FORWARDERS_MAX || from->next_df > WN_SEQUENCE_END || from->next_frag > WN_SEQUENCE_END)
        return WN_ERR_RANGE;
    int result = WN_ERR_RANGE;
    wn_wrlock(&dp->lock);
    wn_session *session = dp->forwarders[forwarder].session;
    if (session && from->next_frag >= session->next[0] && from->next_df >= session->next[1]) {
        session->next[0] = from->next_frag;
        session->next[1] = from->next_df;
        wn_window_resume(session->windows[0], from->heard_frag);
        wn_window_resume(session->windows[1], from->heard_df);
        result = WN_OK;
    }
    wn_wrunlock(&dp->lock);
    return result;
}

/* Seal or open one datagram without a session. */
static int process_single(int cipher, const uint8_t key[32], uint8_t role, uint8_t *data, size_t len, bool sealing)
{
    wn_boxes boxes = {.data = {data}, .len = {(uint32_t)len}, .good = {1}, .n = 1};
    wn_scratch *scratch = wn_scratch_new();
    if (!scratch)
        return WN_ERR_NOMEM;
    if (cipher == WN_CIPHER_GCM) {
        uint64_t field = wn_get64(data + WN_FIELD_AT);
        wn_gcm_derive(&scratch->key, key, role, field >> 63 != 0, (field & ~WN_SEQUENCE_END) >> WN_WINDOW_BITS);
        if (sealing)
            boxes.good[0] = wn_gcm_seal(scratch, &scratch->key, role, data, boxes.len[0], data + WN_BOX_AT);
        else
            wn_gcm_open(scratch, &scratch->key, role, &boxes, 0, 1);
    } else if (sealing) {
        wn_secretbox_seal(key, role, data, boxes.len[0]);
    } else {
        boxes.good[0] = wn_secretbox_open(key, role, data, boxes.len[0]);
    }
    wn_scratch_free(scratch);
    return boxes.good[0] ? WN_OK : WN_ERR_RANGE;
}

int wn_datagram_seal(int cipher, const uint8_t key[32], int sender_dialled, uint64_t field, uint8_t *data, size_t len)
{
    if (len < WN_BOX_AT || len > WN_PAYLOAD_MAX || (cipher != WN_CIPHER_SECRETBOX && cipher != WN_CIPHER_GCM))
        return WN_ERR_RANGE;
    wn_put64(data + WN_FIELD_AT, field);
    return process_single(cipher, key, sender_dialled ? WN_DIALLER : 0, data, len, true);
}

int wn_datagram_open(int cipher, const uint8_t key[32], int sender_dialled, uint8_t *data, size_t len)
{
    if (len < WN_BOX_AT)
        return WN_ERR_TRUNCATED;
    if (len > WN_FRAME_MAX || (cipher != WN_CIPHER_SECRETBOX && cipher != WN_CIPHER_GCM))
        return WN_ERR_RANGE;
    return process_single(cipher, key, sender_dialled ? WN_DIALLER : 0, data, len, false);
}
