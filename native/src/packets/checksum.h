/* checksum.h - defines the inlined parts of the Internet checksum, and declares its implementations.
 *
 * A *raw* sum adds the 16-bit words of a buffer in the machine's byte order. The sum of byte-swapped words equals the
 * byte-swapped sum (RFC 1071 section 2 B), so only the final result has to be converted to network order. */
#ifndef WEFT_CHECKSUM_H
#define WEFT_CHECKSUM_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "bytes.h"
#include "weft_native.h"

/* An implementation returns the raw sum of `len` bytes, not yet folded to 16 bits. The result is congruent to the sum
 * of the words modulo 65535, and is 0 only if every byte is 0. */
typedef uint64_t (*wn_csum_raw_fn)(const uint8_t *data, size_t len);

uint64_t wn_csum_raw_portable(const uint8_t *data, size_t len);

#if defined(__x86_64__)
#define WN_CSUM_X86 1
uint64_t wn_csum_raw_avx2(const uint8_t *data, size_t len);
#endif

/* Add two 64-bit words in ones' complement arithmetic, in which the carry is added to the result. */
static inline uint64_t wn_csum_add64(uint64_t a, uint64_t b)
{
    a += b;
    return a + (a < b);
}

/* Fold a 32-bit sum to 16 bits. Only the input 0 gives 0. All other sums that are equal modulo 65535 give one result.
 *
 * The sum is added to a copy of itself with the halves exchanged. The high half of the result then holds the sum of
 * both halves, plus the carry from the same addition in the low half. */
static inline uint16_t wn_csum_fold32(uint32_t sum) { return (uint16_t)((sum + (sum << 16 | sum >> 16)) >> 16); }

/* Fold 64 bits to 16, in the same way. */
static inline uint16_t wn_csum_fold64(uint64_t sum)
{
    return wn_csum_fold32((uint32_t)((sum + (sum << 32 | sum >> 32)) >> 32));
}

/* Add fewer than 32 bytes to a raw sum. This handles the end of a buffer, after a loop over wider blocks. */
static inline uint64_t wn_csum_raw_tail(const uint8_t *data, size_t len, uint64_t sum)
{
    if (len & 16u) {
        sum = wn_csum_add64(sum, wn_load_u64(data));
        sum = wn_csum_add64(sum, wn_load_u64(data + 8));
        data += 16;
    }
    if (len & 8u) {
        sum = wn_csum_add64(sum, wn_load_u64(data));
        data += 8;
    }
    uint64_t tail = 0;
    if (len & 4u) {
        tail += wn_load_u32(data);
        data += 4;
    }
    if (len & 2u) {
        tail += wn_load_u16(data);
        data += 2;
    }
    if (len & 1u) {
        const uint8_t last[2] = {data[0], 0};
        tail += wn_load_u16(last);
    }
    return wn_csum_add64(sum, tail);
}

/* Return true if a frame's IPv4 header checksum, if any, and its TCP or UDP checksum are correct. The view must have
 * WN_VIEW_L4, and must not have WN_VIEW_EXT. */
static inline bool wn_checksums_right(const uint8_t *frame, const wn_view *view)
{
    const uint8_t *ip = frame + view->l3_off;
    if (view->ip_version == 4 && wn_csum_fold64(wn_csum_raw_tail(ip, 20, 0)) != 0xffff)
        return false;
    /* The addresses are the last fields of the IP header, so one pass sums them together with the segment. */
    const uint32_t addrs_off = view->ip_version == 4 ? 12 : 8;
    const uint32_t l4_len = view->ip_len - (view->l4_off - view->l3_off);
    return wn_csum_add(ip + addrs_off, view->ip_len - addrs_off, view->l4_proto + l4_len) == 0xffff;
}

#endif
