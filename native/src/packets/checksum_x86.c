/* checksum_x86.c - raw sums with AVX2.
 *
 * AVX-512 would be quicker by itself, but lowers the clock of Skylake Xeons: an encrypted TCP stream loses a seventh.
 *
 * The cheapest way to widen 16-bit words is to multiply them by one and add: a single instruction adds
 * neighbouring words into 32-bit lanes. The instruction is signed, so each word w is replaced by
 * w - 0x8000 (one xor that takes its operand from memory), and one multiplication at the end corrects
 * the sum. This takes three instructions per vector; to separate the halves by mask and shift takes five.
 *
 * Lanes: a chunk of 64 KiB has 2^15 words of magnitude <= 2^15, so even the sum over all lanes fits in
 * 32 bits signed, and the whole horizontal addition can use 32 bits. */
#include "checksum.h"

#ifdef WN_CSUM_X86

#include <immintrin.h>

#define WN_CHUNK 65536u
#define WN_BIAS 0x8000u

/* Add the eight lanes; with chunks of at most WN_CHUNK bytes the result fits in an int32_t. */
__attribute__((target("avx2"))) static inline int32_t add_lanes(__m256i v)
{
    __m128i half = _mm_add_epi32(_mm256_castsi256_si128(v), _mm256_extracti128_si256(v, 1));
    half = _mm_add_epi32(half, _mm_shuffle_epi32(half, 0x4e));
    half = _mm_add_epi32(half, _mm_shuffle_epi32(half, 0xb1));
    return _mm_cvtsi128_si32(half);
}

__attribute__((target("avx2"))) static inline __m256i add_words256(__m256i sum, const uint8_t *data)
{
    const __m256i words = _mm256_loadu_si256((const __m256i *)(const void *)data);
    const __m256i centred = _mm256_xor_si256(words, _mm256_set1_epi16((short)-0x8000));
    return _mm256_add_epi32(sum, _mm256_madd_epi16(centred, _mm256_set1_epi16(1)));
}

/* Sum one chunk; len is a multiple of 32 and at most WN_CHUNK. */
__attribute__((target("avx2"))) static uint64_t chunk_avx2(const uint8_t *data, size_t len)
{
    __m256i sum0 = _mm256_setzero_si256();
    __m256i sum1 = sum0;
    __m256i sum2 = sum0;
    __m256i sum3 = sum0;
    size_t at = 0;
    for (; len - at >= 128; at += 128) {
        sum0 = add_words256(sum0, data + at);
        sum1 = add_words256(sum1, data + at + 32);
        sum2 = add_words256(sum2, data + at + 64);
        sum3 = add_words256(sum3, data + at + 96);
    }
    for (; at < len; at += 32) {
        sum0 = add_words256(sum0, data + at);
    }
    sum0 = _mm256_add_epi32(_mm256_add_epi32(sum0, sum1), _mm256_add_epi32(sum2, sum3));
    return (uint64_t)((int64_t)add_lanes(sum0) + (int64_t)(len / 2) * (int64_t)WN_BIAS);
}

__attribute__((target("avx2"))) uint64_t wn_csum_raw_avx2(const uint8_t *data, size_t len)
{
    uint64_t sum = 0;
    while (len >= 32) {
        const size_t take = len < WN_CHUNK ? len & ~(size_t)31 : WN_CHUNK;
        sum += chunk_avx2(data, take);
        data += take;
        len -= take;
    }
    return wn_csum_raw_tail(data, len, sum);
}

#else
/* ISO C requires a declaration in every translation unit. */
typedef int wn_checksum_x86_is_empty;
#endif
