/* seal.c - seals (encrypts and authenticates) the datagrams for encrypted neighbours, just before they are sent.
 *
 * The plaintext must be preserved, because the datagrams for several neighbours may share a payload. So the sealed
 * datagrams are written to a separate area of the batch. AES-GCM reads the records directly from their source if they
 * are contiguous there, or can be made so. In all other cases, the records are first copied to that area.
 *
 * Sealing adds the same number of bytes to each datagram, so a message remains a valid UDP GSO batch. The sequence
 * numbers for a whole message are reserved at once. base/batch.h and crypto.h explain the terms.
 */
#include "crypto.h"

#include <sys/mman.h>

#include "packets/bytes.h"

#define SEAL_AT 64u /* offset of the first datagram in wn_batch.seal */
#define PIECE_HEADERS_MAX (WN_RECORD_LEN + WN_SEGMENT_HEADERS_MAX)

typedef struct sealer {
    wn_datapath *dp;
    wn_batch *batch;
    wn_scratch *scratch;
} sealer;

/* Reserve `n` consecutive sequence numbers, and set *first to the lowest. Return false if fewer than `n` are left. */
static bool reserve(wn_session *session, int df, uint64_t n, uint64_t *first)
{
    uint64_t next = __atomic_load_n(&session->next[df], __ATOMIC_RELAXED);
    do {
        if (next > WN_SEQUENCE_END - n)
            return false;
    } while (
        !__atomic_compare_exchange_n(&session->next[df], &next, next + n, true, __ATOMIC_RELAXED, __ATOMIC_RELAXED));
    *first = next;
    return true;
}

/* Derive the subkey of an epoch if necessary, and copy it to the scratch memory. The copy is needed because another
 * thread may replace the subkey in the session. */
static void load_subkey(const sealer *s, wn_session *session, int df, uint64_t epoch)
{
    wn_gcm_key *kept = &session->tx.gcm[df][epoch & 1u];
    __atomic_store_n(&s->scratch->user, s->dp, __ATOMIC_RELAXED);
    pthread_mutex_lock(&session->tx_lock);
    if (!kept->valid || kept->epoch != epoch)
        wn_gcm_derive(kept, session->key, session->tx.role, df, epoch);
    memcpy(&s->scratch->key, kept, sizeof *kept);
    pthread_mutex_unlock(&session->tx_lock);
}

/* Write the beginning of a sealed datagram: the sender's name, which is copied from `iov`, and the field. */
static void put_head(uint8_t *out, const struct iovec *iov, const wn_msg *msg, uint64_t sequence)
{
    memcpy(out, iov->iov_base, WN_NAME_LEN);
    wn_put64(out + WN_FIELD_AT, sequence | (msg->df ? WN_SEQUENCE_END : 0));
}

/* Copy the records of the `len`-byte datagram that begins at `iov` to `to`. Return the iovec of the next datagram. */
static const struct iovec *gather(uint8_t *to, const struct iovec *iov, size_t len)
{
    for (size_t skip = WN_NAME_LEN; len > 0; skip = 0, iov++) {
        memcpy(to, (const uint8_t *)iov->iov_base + skip, iov->iov_len - skip);
        to += iov->iov_len - skip;
        len -= iov->iov_len;
    }
    return iov;
}

static void seal_by_secretbox(const sealer *s, const wn_session *session, const wn_msg *msg, uint8_t *out,
                              uint64_t sequence)
{
    const struct iovec *iov = s->batch->iovs + msg->iov;
    for (uint32_t left = msg->len, len; left > 0; left -= len, out += len + WN_SEAL_LEN) {
        len = left < msg->gso_size ? left : msg->gso_size;
        put_head(out, iov, msg, sequence++);
        iov = gather(out + WN_BOX_AT, iov, len);
        wn_secretbox_seal(session->key, session->tx.role, out, len + WN_SEAL_LEN);
    }
}

/* Return true if the `len`-byte datagram at `iov` can be sealed by seal_piece. It must be a later segment of a
 * super-frame, with one iovec for the headers and one for the payload. The payload must directly follow that of the
 * previous datagram, which must be at least as long as the headers. `iov` must not be the first of its message. */
static bool is_later_piece(const struct iovec *iov, uint32_t len)
{
    return iov[0].iov_len + iov[1].iov_len == len && (uint8_t *)iov[-1].iov_base + iov[-1].iov_len == iov[1].iov_base &&
           iov[0].iov_len <= iov[-1].iov_len && iov[0].iov_len <= WN_NAME_LEN + PIECE_HEADERS_MAX;
}

/* Seal a segment that is_later_piece has accepted, without copying its payload. To make the records contiguous, the
 * headers temporarily overwrite the end of the previous segment's payload. */
static bool seal_piece(const sealer *s, uint8_t role, uint8_t *out, const struct iovec *iov, uint32_t len)
{
    uint8_t displaced[PIECE_HEADERS_MAX];
    const size_t headers_len = iov[0].iov_len - WN_NAME_LEN;
    uint8_t *records = (uint8_t *)iov[1].iov_base - headers_len;
    memcpy(displaced, records, headers_len);
    memcpy(records, (const uint8_t *)iov[0].iov_base + WN_NAME_LEN, headers_len);
    const bool is_sealed = wn_gcm_seal(s->scratch, &s->scratch->key, role, out, len + WN_SEAL_LEN, records);
    memcpy(records, displaced, headers_len);
    return is_sealed;
}

static bool seal_by_gcm(const sealer *s, wn_session *session, const wn_msg *msg, uint8_t *out, uint64_t sequence)
{
    const struct iovec *const first = s->batch->iovs + msg->iov, *iov = first;
    const uint8_t role = session->tx.role;
    bool is_sealed = true;
    for (uint32_t left = msg->len, len; left > 0 && is_sealed; left -= len, out += len + WN_SEAL_LEN, sequence++) {
        len = left < msg->gso_size ? left : msg->gso_size;
        if (iov == first || sequence % (1u << WN_WINDOW_BITS) == 0)
            load_subkey(s, session, msg->df != 0, sequence >> WN_WINDOW_BITS);
        put_head(out, iov, msg, sequence);
        if (iov->iov_len == len) {
            const uint8_t *records = (const uint8_t *)iov++->iov_base + WN_NAME_LEN;
            is_sealed = wn_gcm_seal(s->scratch, &s->scratch->key, role, out, len + WN_SEAL_LEN, records);
        } else if (iov != first && is_later_piece(iov, len)) {
            is_sealed = seal_piece(s, role, out, iov, len);
            iov += 2;
        } else {
            iov = gather(out + WN_BOX_AT, iov, len);
            is_sealed = wn_gcm_seal(s->scratch, &s->scratch->key, role, out, len + WN_SEAL_LEN, out + WN_BOX_AT);
        }
    }
    return is_sealed;
}

/* Seal a message if its neighbour is encrypted. Return WN_DROP_NONE, or a drop counter if it must not be sent. */
static int seal_message(const sealer *s, wn_msg *msg)
{
    const wn_forwarder *to = &s->dp->forwarders[msg->forwarder];
    wn_session *session = to->session;
    uint32_t sealed = msg->len + msg->datagrams * WN_SEAL_LEN;
    uint64_t sequence = 0;
    if (wn_session_generation(session) != msg->key && !(to->former && to->former->generation == msg->key))
        return WN_C_DROP_KEY_CHANGED;
    if (!session || msg->sealed)
        return WN_DROP_NONE;
    if (to->former && !msg->special && __atomic_load_n(&to->sends_former, __ATOMIC_RELAXED))
        session = to->former;
    if (sealed > WN_PAYLOAD_MAX)
        return WN_C_DROP_FRAME_TOO_LONG;
    if (!s->batch->seal || !s->scratch || s->batch->seal_used + sealed > WN_SEAL_BYTES - SEAL_AT)
        return WN_C_DROP_BATCH_FULL;
    if (!reserve(session, msg->df != 0, msg->datagrams, &sequence))
        return WN_C_DROP_NONCE_EXHAUSTED;
    uint8_t *out = s->batch->seal + SEAL_AT + s->batch->seal_used;
    if (session->cipher == WN_CIPHER_SECRETBOX)
        seal_by_secretbox(s, session, msg, out, sequence);
    else if (!seal_by_gcm(s, session, msg, out, sequence))
        return WN_C_DROP_BATCH_FULL;
    s->batch->seal_used += (sealed + 63u) & ~63u;
    s->batch->iovs[msg->iov] = (struct iovec){.iov_base = out, .iov_len = sealed};
    msg->n_iov = 1;
    msg->len = sealed;
    msg->gso_size = (uint16_t)(msg->gso_size + WN_SEAL_LEN);
    msg->sealed = 1;
    return WN_DROP_NONE;
}

static void prepare(sealer *s)
{
    wn_batch *batch = s->batch;
    if (!batch->seal) {
        void *map = mmap(NULL, WN_SEAL_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
        batch->seal = map == MAP_FAILED ? NULL : map;
    }
    if (!batch->scratch)
        batch->scratch = wn_scratch_new();
    s->scratch = batch->scratch;
}

int wn_seal(wn_datapath *dp, wn_batch *batch)
{
    sealer s = {.dp = dp, .batch = batch, .scratch = batch->scratch};
    uint32_t kept = batch->next_msg;
    wn_rdlock(&dp->lock);
    for (uint32_t i = batch->next_msg; i < batch->n_msgs; i++) {
        wn_msg *msg = &batch->msgs[i];
        if (msg->key && !(batch->seal && s.scratch))
            prepare(&s);
        int why = seal_message(&s, msg);
        if (why != WN_DROP_NONE)
            wn_count(dp, why, msg->frames);
        else if (kept++ != i)
            batch->msgs[kept - 1] = *msg;
    }
    wn_rdunlock(&dp->lock);
    batch->n_msgs = kept;
    return (int)(kept - batch->next_msg);
}

int wn_batch_put_message(wn_datapath *dp, wn_batch *batch, uint16_t forwarder, int df, const uint8_t *records,
                         size_t len)
{
    int result = WN_ERR_RANGE;
    if (forwarder >= WN_FORWARDERS_MAX || len > WN_PAYLOAD_MAX - WN_NAME_LEN)
        return WN_ERR_RANGE;
    if (batch->n_msgs == WN_MSGS || batch->n_iovs == WN_IOVS ||
        batch->hdr_used + WN_NAME_LEN + len + 16u > WN_HDR_BYTES)
        return WN_ERR_FULL;
    wn_rdlock(&dp->lock);
    const wn_forwarder *to = &dp->forwarders[forwarder];
    if (dp->tables && to->in_use) {
        uint8_t *at = batch->hdr + batch->hdr_used;
        memcpy(at, dp->tables->peers[dp->tables->ourself].name, WN_NAME_LEN);
        if (len)
            memcpy(at + WN_NAME_LEN, records, len);
        uint32_t total_len = (uint32_t)len + WN_NAME_LEN;
        batch->hdr_used += (total_len + 15u) & ~15u;
        batch->iovs[batch->n_iovs] = (struct iovec){.iov_base = at, .iov_len = total_len};
        batch->msgs[batch->n_msgs++] = (wn_msg){.iov = batch->n_iovs++,
                                                .n_iov = 1,
                                                .len = total_len,
                                                .gso_size = (uint16_t)total_len,
                                                .datagrams = 1,
                                                .frames = 1,
                                                .forwarder = forwarder,
                                                .df = df != 0,
                                                .special = true,
                                                .key = to->session ? to->session->generation : 0};
        wn_address_msg(&batch->msgs[batch->n_msgs - 1], to);
        result = WN_OK;
    }
    wn_rdunlock(&dp->lock);
    return result;
}
