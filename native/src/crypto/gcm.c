/* gcm.c - seals and opens datagrams with AES-256-GCM, using Intel's IPsec-MB library if available, else OpenSSL.
 *
 *     nonce (12): role byte | 0 0 0 | field (8)          additional data: the datagram's first 14 bytes
 *     subkey:     HMAC-SHA256(key, "weftnet aes-256-gcm" | role | channel | epoch (8))
 *
 * crypto.h explains these terms. Role, channel and epoch are part of both the nonce and the subkey, although one of the
 * two would be enough to prevent the reuse of a nonce. Each subkey protects only the 2^20 datagrams of one epoch. So
 * the cipher's usage limits are never reached, and the peers do not have to negotiate new keys.
 *
 * Ref: docs/protocol/sleeve.md#ciphers.
 */
#include <sodium.h>
#if defined(__aarch64__)
#include <asm/hwcap.h>
#include <sys/auxv.h>
#endif

#include "packets/bytes.h"
#include "crypto.h"

#define NONCE_LEN 12u
#define AAD_LEN WN_TAG_AT

static bool cpu_has_aes(void)
{
#if defined(__x86_64__)
    return __builtin_cpu_supports("aes") && __builtin_cpu_supports("pclmul");
#elif defined(__aarch64__)
    const unsigned long needed = HWCAP_AES | HWCAP_PMULL; /* optional in ARMv8: a Raspberry Pi 4 has neither */
    return (getauxval(AT_HWCAP) & needed) == needed;
#else
    return false; /* GCM is not offered on other architectures, because its speed has not been measured there. */
#endif
}

#ifdef WEFT_IPSEC_MB
static IMB_MGR *manager; /* All threads share this manager, since the direct GCM calls keep no state in it. */
static pthread_once_t manager_once = PTHREAD_ONCE_INIT;

/* Return true if the loaded library has the major and minor version of the header that we were compiled with. Versions
 * 1.3 and 1.5 have the same soname, but 1.5 writes longer expanded keys, which would overflow a struct of 1.3. The
 * patch version does not change any struct. */
static bool library_fits_header(void) { return imb_get_version() >> 8 == IMB_VERSION_NUM >> 8; }

static void make_manager(void)
{
    IMB_ARCH arch = IMB_ARCH_NONE;
    if (!cpu_has_aes() || !library_fits_header())
        return;
    IMB_MGR *made = alloc_mb_mgr(0);
    if (!made)
        return;
    init_mb_mgr_auto(made, &arch);
    /* Without VAES, as on Skylake, the library's AVX-512 code takes a third longer than its AVX2 code. */
    if (arch == IMB_ARCH_AVX512 && !(made->features & IMB_FEATURE_VAES))
        init_mb_mgr_avx2(made);
    if (imb_get_errno(made) == 0 && arch >= IMB_ARCH_SSE)
        manager = made;
    else
        free_mb_mgr(made);
}

/* Return the IPsec-MB manager, or NULL if OpenSSL must be used. */
static IMB_MGR *ipsec_mb(void)
{
    pthread_once(&manager_once, make_manager);
    return wn_crypto_portable() ? NULL : manager;
}
#endif

static const char *backend(void)
{
#ifdef WEFT_IPSEC_MB
    if (ipsec_mb())
        return "ipsec-mb";
#endif
    return "openssl";
}

int wn_cipher_offered(int cipher)
{
    return cipher == WN_CIPHER_SECRETBOX || (cipher == WN_CIPHER_GCM && cpu_has_aes());
}

const char *wn_cipher_backend(int cipher)
{
    if (cipher == WN_CIPHER_GCM)
        return backend();
    return cipher == WN_CIPHER_SECRETBOX ? "libsodium" : "";
}

void wn_gcm_derive(wn_gcm_key *out, const uint8_t key[WN_KEY_LEN], uint8_t role, int df, uint64_t epoch)
{
    uint8_t info[32] = "weftnet aes-256-gcm";
    const size_t label = sizeof "weftnet aes-256-gcm" - 1;
    info[label] = role;
    info[label + 1] = df ? 1 : 0;
    wn_put64(info + label + 2, epoch);
    crypto_auth_hmacsha256(out->raw, info, label + 10, key);
    out->epoch = epoch;
    out->valid = true;
#ifdef WEFT_IPSEC_MB
    out->manager = ipsec_mb();
    if (out->manager)
        IMB_AES256_GCM_PRE(out->manager, out->raw, &out->expanded);
#endif
}

static void put_nonce(uint8_t nonce[NONCE_LEN], uint8_t role, const uint8_t *data)
{
    memset(nonce, 0, 4);
    nonce[0] = role;
    memcpy(nonce + 4, data + WN_FIELD_AT, 8);
}

/* Give OpenSSL's context this key, unless it has the key already. Return false if that fails. */
static bool set_evp_key(wn_scratch *scratch, const wn_gcm_key *key)
{
    if (scratch->gcm_keyed && memcmp(scratch->gcm_raw, key->raw, WN_KEY_LEN) == 0)
        return true;
    scratch->gcm_keyed = EVP_CipherInit_ex(scratch->gcm, EVP_aes_256_gcm(), NULL, key->raw, NULL, 1) == 1;
    memcpy(scratch->gcm_raw, key->raw, WN_KEY_LEN);
    return scratch->gcm_keyed;
}

/* Seal or open a datagram with OpenSSL. The input text is read at `from`, and the result is written to the datagram. */
static bool evp_run(EVP_CIPHER_CTX *gcm, uint8_t role, uint8_t *data, uint32_t len, const uint8_t *from, bool sealing)
{
    uint8_t nonce[NONCE_LEN];
    int done = 0;
    int text_len = (int)(len - WN_BOX_AT);
    uint8_t *text = data + WN_BOX_AT;
    put_nonce(nonce, role, data);
    return EVP_CipherInit_ex(gcm, NULL, NULL, NULL, nonce, sealing) == 1 &&
           EVP_CipherUpdate(gcm, NULL, &done, data, AAD_LEN) == 1 &&
           (sealing || EVP_CIPHER_CTX_ctrl(gcm, EVP_CTRL_GCM_SET_TAG, WN_TAG_LEN, data + WN_TAG_AT) == 1) &&
           (text_len == 0 || EVP_CipherUpdate(gcm, text, &done, from, text_len) == 1) &&
           EVP_CipherFinal_ex(gcm, text, &done) == 1 &&
           (!sealing || EVP_CIPHER_CTX_ctrl(gcm, EVP_CTRL_GCM_GET_TAG, WN_TAG_LEN, data + WN_TAG_AT) == 1);
}

/* Open a datagram in place with OpenSSL; return true if it is authentic. GCM decrypts before it checks the tag, so a
 * failed attempt garbles the text. Sealing XORs the same key stream again, which restores the original bytes. */
static bool evp_open(wn_scratch *scratch, const wn_gcm_key *key, uint8_t role, uint8_t *data, uint32_t len)
{
    uint8_t tag[WN_TAG_LEN];
    memcpy(tag, data + WN_TAG_AT, WN_TAG_LEN);
    if (set_evp_key(scratch, key) && evp_run(scratch->gcm, role, data, len, data + WN_BOX_AT, false))
        return true;
    evp_run(scratch->gcm, role, data, len, data + WN_BOX_AT, true);
    memcpy(data + WN_TAG_AT, tag, WN_TAG_LEN);
    return false;
}

bool wn_gcm_seal(wn_scratch *scratch, const wn_gcm_key *key, uint8_t role, uint8_t *data, uint32_t len,
                 const uint8_t *records)
{
#ifdef WEFT_IPSEC_MB
    if (key->manager) {
        struct gcm_context_data context;
        uint8_t nonce[NONCE_LEN];
        put_nonce(nonce, role, data);
        IMB_AES256_GCM_ENC(key->manager, &key->expanded, &context, data + WN_BOX_AT, records, len - WN_BOX_AT, nonce,
                           data, AAD_LEN, data + WN_TAG_AT, WN_TAG_LEN);
        return true;
    }
#endif
    return set_evp_key(scratch, key) && evp_run(scratch->gcm, role, data, len, records, true);
}

static inline bool open_one(wn_scratch *scratch, const wn_gcm_key *key, uint8_t role, uint8_t *data, uint32_t len)
{
#ifdef WEFT_IPSEC_MB
    if (key->manager) {
        struct gcm_context_data context;
        uint8_t *text = data + WN_BOX_AT;
        uint8_t nonce[NONCE_LEN];
        uint8_t tag[WN_TAG_LEN];
        put_nonce(nonce, role, data);
        IMB_AES256_GCM_DEC(key->manager, &key->expanded, &context, text, text, len - WN_BOX_AT, nonce, data, AAD_LEN,
                           tag, WN_TAG_LEN);
        if (crypto_verify_16(tag, data + WN_TAG_AT) == 0)
            return true;
        /* The datagram is not authentic. Restore its original bytes, as in evp_open. */
        IMB_AES256_GCM_ENC(key->manager, &key->expanded, &context, text, text, len - WN_BOX_AT, nonce, data, AAD_LEN,
                           tag, WN_TAG_LEN);
        return false;
    }
#endif
    return evp_open(scratch, key, role, data, len);
}

void wn_gcm_open(wn_scratch *scratch, const wn_gcm_key *key, uint8_t role, wn_boxes *boxes, uint32_t first,
                 uint32_t end)
{
    for (uint32_t i = first; i < end; i++)
        boxes->good[i] = open_one(scratch, key, role, boxes->data[i], boxes->len[i]);
}
