/* open.c - opens (authenticates and decrypts) received datagrams in place, before wn_decap splits them into frames.
 *
 * Each datagram of a UDP GRO batch has its own sender name, sequence number and tag, and is opened separately. The
 * sender's name is then moved forward by WN_SEAL_LEN bytes, so that an ordinary unencrypted datagram begins there.
 * batch->opened records the result for each datagram. Only an authentic datagram changes the session's state.
 *
 * A datagram does not say which key sealed it. So the current key is tried first, then the spare key of a renewal in
 * progress, and then the keys of the connection that the current connection has replaced.
 *
 * Several threads may open datagrams of the same session at once. They hold the session's lock only to access subkeys
 * and replay windows, and never while a cipher runs. crypto.h explains the terms.
 */
#include <stdlib.h>

#include "crypto.h"
#include "packets/bytes.h"
#include "tables/tables.h"

/* The state of one call of wn_open. Consecutive datagrams of one sender are collected and opened together. */
typedef struct opener {
    wn_datapath *dp;
    wn_batch *batch;
    wn_session *session;         /* the session of the collected datagrams */
    wn_forwarder *from;          /* the forwarder that has this session */
    uint8_t sender[WN_NAME_LEN]; /* the name of that forwarder's peer */
    wn_boxes boxes;
    uint8_t *state[WN_BATCH_BOXES];
    int opened;
} opener;

static uint64_t field_of(const uint8_t *data) { return wn_get64(data + WN_FIELD_AT); }
static int channel_of(uint64_t field) { return field >> 63 != 0; }
static uint64_t sequence_of(uint64_t field) { return field & ~WN_SEQUENCE_END; }

/* Return true if a datagram that failed to open consists of valid records, which means that it was sent unencrypted. */
static bool looks_plain(const wn_tables *tables, const uint8_t *data, uint32_t len)
{
    wn_record record;
    uint32_t at = WN_NAME_LEN;
    int got = 0;
    while ((got = wn_sleeve_next(data + at, len - at, &record)) == 1) {
        if (wn_tables_find(tables, record.src) == WN_PEER_NONE)
            return false;
        at += record.next;
    }
    return got == 0 && at > WN_NAME_LEN;
}

static void reject(const opener *o, uint8_t *state, const uint8_t *data, uint32_t len)
{
    *state = WN_OPEN_DROPPED;
    if (looks_plain(o->dp->tables, data, len))
        wn_count(o->dp, WN_C_DROP_PLAIN_ON_ENCRYPTED, 1);
    else
        wn_count(o->dp, len < WN_BOX_AT ? WN_C_DROP_SHORT_DATAGRAM : WN_C_DROP_DECRYPT, 1);
}

/* Check the authentic datagrams against the replay window. Drop replays, and accept the others. */
static void check_window(opener *o, wn_session *session)
{
    wn_boxes *boxes = &o->boxes;
    pthread_mutex_lock(&session->rx_lock);
    for (uint32_t i = 0; i < boxes->n; i++) {
        uint64_t field = field_of(boxes->data[i]);
        if (!boxes->good[i])
            continue;
        if (!wn_window_accept(session->windows[channel_of(field)], sequence_of(field))) {
            *o->state[i] = WN_OPEN_DROPPED;
            wn_count(o->dp, WN_C_DROP_REPLAY, 1);
        } else {
            memmove(boxes->data[i] + WN_SEAL_LEN, boxes->data[i], WN_NAME_LEN);
            *o->state[i] = WN_OPEN_DONE;
            o->opened++;
        }
    }
    pthread_mutex_unlock(&session->rx_lock);
}

static bool is_subkey_of(const wn_gcm_key *key, uint64_t epoch) { return key->valid && key->epoch == epoch; }

static void keep_subkey(wn_session *session, wn_gcm_key *kept, const wn_gcm_key *key)
{
    pthread_mutex_lock(&session->rx_lock);
    if (!kept->valid || kept->epoch < key->epoch)
        memcpy(kept, key, sizeof *kept);
    pthread_mutex_unlock(&session->rx_lock);
}

/* Open the collected datagrams with AES-GCM, in runs of the same channel and epoch. A new subkey is stored in the
 * session only after it has opened a datagram. So a forged sequence number costs one key derivation, but cannot evict a
 * valid subkey. */
static void open_gcm(opener *o, wn_session *session)
{
    wn_boxes *all = &o->boxes;
    wn_direction *rx = &session->rx;
    __atomic_store_n(&o->batch->scratch->user, o->dp, __ATOMIC_RELAXED);
    for (uint32_t i = 0; i < all->n;) {
        uint64_t field = field_of(all->data[i]);
        uint64_t epoch = sequence_of(field) >> WN_WINDOW_BITS;
        uint32_t end = i + 1;
        while (end < all->n && field_of(all->data[end]) >> WN_WINDOW_BITS == field >> WN_WINDOW_BITS)
            end++;
        wn_gcm_key *kept = &rx->gcm[channel_of(field)][epoch & 1u];
        wn_gcm_key *key = &o->batch->scratch->key;
        pthread_mutex_lock(&session->rx_lock);
        const bool known = is_subkey_of(kept, epoch);
        if (known)
            memcpy(key, kept, sizeof *key);
        pthread_mutex_unlock(&session->rx_lock);
        if (!known)
            wn_gcm_derive(key, session->key, rx->role, channel_of(field), epoch);
        wn_gcm_open(o->batch->scratch, key, rx->role, all, i, end);
        if (!known && memchr(all->good + i, 1, end - i))
            keep_subkey(session, kept, key);
        i = end;
    }
}

/* Open the collected datagrams with one key. The datagrams that fail stay in `boxes`, unchanged, for the next key. */
static void try_key(opener *o, wn_session *session)
{
    wn_boxes *boxes = &o->boxes;
    const int opened_before = o->opened;
    if (session->cipher == WN_CIPHER_GCM) {
        open_gcm(o, session);
    } else {
        for (uint32_t i = 0; i < boxes->n; i++)
            boxes->good[i] = wn_secretbox_open(session->key, session->rx.role, boxes->data[i], boxes->len[i]);
    }
    check_window(o, session);
    uint32_t left = 0;
    const bool are_all_open = (uint32_t)(o->opened - opened_before) == boxes->n;
    for (uint32_t i = 0; !are_all_open && i < boxes->n; i++) {
        if (*o->state[i] != WN_OPEN_PLAIN)
            continue;
        boxes->data[left] = boxes->data[i];
        boxes->len[left] = boxes->len[i];
        o->state[left++] = o->state[i];
    }
    boxes->n = left;
}

/* Try all keys on the collected datagrams, and drop the datagrams that no key opens. */
static void flush(opener *o)
{
    const uint32_t collected = o->boxes.n;
    for (wn_session *session = o->session; session && o->boxes.n; session = session->spare)
        try_key(o, session);
    if (collected && o->from->former) {
        if (o->boxes.n < collected) /* The neighbour uses the new key, so we can send with that key too. */
            __atomic_store_n(&o->from->sends_former, false, __ATOMIC_RELAXED);
        for (wn_session *session = o->from->former; session && o->boxes.n; session = session->spare)
            try_key(o, session);
    }
    for (uint32_t i = 0; i < o->boxes.n; i++)
        reject(o, o->state[i], o->boxes.data[i], o->boxes.len[i]);
    o->boxes.n = 0;
}

/* Switch to the session of a sender, after opening the datagrams of the previous sender. Return false if the sender has
 * no session. */
static bool use_session_of(opener *o, const uint8_t *sender)
{
    if (o->session && memcmp(sender, o->sender, WN_NAME_LEN) == 0)
        return true;
    const uint16_t forwarder = wn_forwarder_of(o->dp, wn_tables_find(o->dp->tables, sender));
    if (forwarder == WN_FORWARDER_NONE || !o->dp->forwarders[forwarder].session)
        return false; /* The sender is unknown or unencrypted; wn_decap handles both cases. */
    flush(o);
    o->from = &o->dp->forwarders[forwarder];
    o->session = o->from->session;
    memcpy(o->sender, sender, WN_NAME_LEN);
    return true;
}

static void open_datagram(opener *o, uint8_t *data, uint32_t len, uint8_t *state)
{
    if (len < WN_NAME_LEN || !use_session_of(o, data))
        return;
    if (len < WN_BOX_AT) {
        reject(o, state, data, len);
        return;
    }
    const uint32_t i = o->boxes.n++;
    o->boxes.data[i] = data;
    o->boxes.len[i] = len;
    o->state[i] = state;
    if (i + 1 == WN_BATCH_BOXES)
        flush(o);
}

static bool prepare(wn_batch *batch)
{
    if (!batch->opened)
        batch->opened = malloc(WN_DGRAMS * WN_GRO_MAX);
    if (!batch->scratch)
        batch->scratch = wn_scratch_new();
    return batch->opened && batch->scratch;
}

int wn_open(wn_datapath *dp, wn_batch *batch)
{
    if (batch->n_dgrams == 0 || batch->open_ran)
        return 0;
    opener o = {.dp = dp, .batch = batch};
    if (!prepare(batch)) {
        wn_count(dp, WN_C_DROP_BATCH_FULL, batch->n_dgrams);
        batch->n_dgrams = 0;
        return 0;
    }
    batch->open_ran = true;
    memset(batch->opened, WN_OPEN_PLAIN, batch->n_dgrams * WN_GRO_MAX);
    wn_rdlock(&dp->lock);
    for (uint32_t i = 0; dp->tables && i < batch->n_dgrams; i++) {
        const wn_dgram *dgram = &batch->dgrams[i];
        uint8_t *states = batch->opened + i * WN_GRO_MAX;
        if (dgram->by_esp) {
            states[0] = WN_OPEN_BY_ESP;
            continue;
        }
        uint32_t step = dgram->gso_size ? dgram->gso_size : dgram->len;
        uint32_t at = 0;
        for (uint32_t k = 0; k < WN_GRO_MAX && (k == 0 || at < dgram->len); k++, at += step)
            open_datagram(&o, dgram->data + at, dgram->len - at < step ? dgram->len - at : step, &states[k]);
    }
    flush(&o);
    wn_rdunlock(&dp->lock);
    return o.opened;
}
