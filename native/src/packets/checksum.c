/* checksum.c - computes and updates the Internet checksum, with the fastest implementation that the CPU supports.
 *
 * Buffers shorter than WN_CSUM_WIDE bytes, such as headers, use scalar code. For them, an indirect call and the
 * horizontal addition of a vector would cost more than their few loads. Longer buffers use the implementation that a
 * constructor selects once, when the library is loaded.
 *
 * The functions of weft_native.h return sums that are folded to 16 bits, and thus canonical: the result does not depend
 * on the order of the additions, and it is 0 only if every byte was 0. checksum.h defines the term "raw sum".
 *
 * Ref: RFC 1071, RFC 1624. */
#include "checksum.h"

#include <string.h>

#include "weft_native.h"

#define WN_CSUM_WIDE 128u

uint64_t wn_csum_raw_portable(const uint8_t *data, size_t len)
{
    uint64_t sum0 = 0;
    uint64_t sum1 = 0;
    uint64_t sum2 = 0;
    uint64_t sum3 = 0;
    /* Use four independent sums, which the CPU adds in parallel. In one sum, each addition waits for the last carry. */
    while (len >= 32) {
        sum0 = wn_csum_add64(sum0, wn_load_u64(data));
        sum1 = wn_csum_add64(sum1, wn_load_u64(data + 8));
        sum2 = wn_csum_add64(sum2, wn_load_u64(data + 16));
        sum3 = wn_csum_add64(sum3, wn_load_u64(data + 24));
        data += 32;
        len -= 32;
    }
    sum0 = wn_csum_add64(wn_csum_add64(sum0, sum1), wn_csum_add64(sum2, sum3));
    return wn_csum_raw_tail(data, len, sum0);
}

typedef struct wn_csum_backend_entry {
    const char *name;
    wn_csum_raw_fn raw;
} wn_csum_backend_entry;

static const wn_csum_backend_entry PORTABLE = {"portable", wn_csum_raw_portable};
#ifdef WN_CSUM_X86
static const wn_csum_backend_entry AVX2 = {"avx2", wn_csum_raw_avx2};
#endif

/* The implementation for long buffers. choose_backend sets it once, before this library has any threads. */
static const wn_csum_backend_entry *chosen = &PORTABLE;

/* Return the named implementation; NULL if this CPU cannot run it. */
static const wn_csum_backend_entry *find_backend(const char *name)
{
#ifdef WN_CSUM_X86
    __builtin_cpu_init();
    if (strcmp(name, AVX2.name) == 0) {
        return __builtin_cpu_supports("avx2") ? &AVX2 : NULL;
    }
#endif
    return strcmp(name, PORTABLE.name) == 0 ? &PORTABLE : NULL;
}

__attribute__((constructor)) static void choose_backend(void)
{
    static const char *const order[] = {"avx2", "portable"};
    for (size_t i = 0; i < sizeof order / sizeof order[0]; i++) {
        const wn_csum_backend_entry *found = find_backend(order[i]);
        if (found != NULL) {
            chosen = found;
            return;
        }
    }
}

/* Add a raw sum and a sum of big-endian words, and fold the result. */
static uint16_t finish(uint64_t raw, uint32_t sum)
{
    /* htobe32 converts both 16-bit halves of `sum`. It may also exchange them, which does not affect their sum. */
    return be16toh(wn_csum_fold64(wn_csum_add64(raw, htobe32(sum))));
}

uint32_t wn_csum_add(const uint8_t *data, size_t len, uint32_t sum)
{
    if (len >= WN_CSUM_WIDE) {
        return finish(chosen->raw(data, len), sum);
    }
    return finish(len < 32 ? wn_csum_raw_tail(data, len, 0) : wn_csum_raw_portable(data, len), sum);
}

uint32_t wn_csum_add_portable(const uint8_t *data, size_t len, uint32_t sum)
{
    return finish(wn_csum_raw_portable(data, len), sum);
}

int wn_csum_add_by(const char *backend, const uint8_t *data, size_t len, uint32_t *sum)
{
    const wn_csum_backend_entry *found = find_backend(backend);
    if (found == NULL) {
        return WN_ERR_RANGE;
    }
    *sum = finish(found->raw(data, len), *sum);
    return WN_OK;
}

const char *wn_csum_backend(void) { return chosen->name; }

uint16_t wn_csum_fold(uint32_t sum) { return wn_csum_fold32(sum); }

/* Return the sum of a pseudo header. Apart from the addresses, the pseudo headers of IPv4 and IPv6 differ only in their
 * order and in zero padding, which do not affect the sum. */
static uint32_t pseudo(const uint8_t *addrs, size_t addrs_len, uint8_t proto, uint32_t l4_len)
{
    const uint32_t fixed = (uint32_t)proto + (l4_len >> 16) + (l4_len & 0xffffu);
    return finish(wn_csum_raw_portable(addrs, addrs_len), fixed);
}

uint32_t wn_csum_pseudo4(const uint8_t *addrs, uint8_t proto, uint32_t l4_len)
{
    return pseudo(addrs, 8, proto, l4_len);
}

uint32_t wn_csum_pseudo6(const uint8_t *addrs, uint8_t proto, uint32_t l4_len)
{
    return pseudo(addrs, 32, proto, l4_len);
}

uint16_t wn_csum_update16(uint16_t csum, uint16_t before, uint16_t after)
{
    /* HC' = ~(~HC + ~m + m') */
    const uint32_t sum = (csum ^ 0xffffu) + (before ^ 0xffffu) + after;
    return (uint16_t)(wn_csum_fold32(sum) ^ 0xffffu);
}

void wn_ip4_set_csum(uint8_t *ip, size_t header_len)
{
    if (header_len < 20) {
        return;
    }
    wn_put16(ip + 10, 0);
    wn_put16(ip + 10, (uint16_t)(wn_csum_add(ip, header_len, 0) ^ 0xffffu));
}
