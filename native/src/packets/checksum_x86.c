/* checksum_x86.c - computes raw sums (see checksum.h) with AVX2.
 *
 * AVX-512 would compute a sum faster, but it lowers the clock rate of Skylake Xeons so much that an encrypted TCP
 * stream loses a seventh of its throughput.
 *
 * The 16-bit words must be widened before they are added. The cheapest method is to multiply them by one with VPMADDWD,
 * which also adds each pair of adjacent words into a 32-bit lane. That instruction is signed, so each word w is first
 * replaced by w - 0x8000, with an xor that takes its operand directly from memory. This bias is added back once at the
 * end. The method takes three instructions for each vector, whereas masking and shifting would take five.
 *
 * A buffer is summed in chunks of at most 64 KiB. A chunk has at most 2^15 words, each of a magnitude of at most 2^15.
 * So even the sum over all lanes fits in a signed 32-bit integer. */
#include "checksum.h"

#ifdef WN_CSUM_X86

#include <immintrin.h>

#define WN_VECTOR 32u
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

__attribute__((target("avx2"))) static inline __m256i load(const uint8_t *data)
{
    return _mm256_loadu_si256((const __m256i *)(const void *)data);
}

__attribute__((target("avx2"))) static inline __m256i add_words(__m256i sum, __m256i words)
{
    const __m256i centred = _mm256_xor_si256(words, _mm256_set1_epi16((short)-0x8000));
    return _mm256_add_epi32(sum, _mm256_madd_epi16(centred, _mm256_set1_epi16(1)));
}

/* Add `n` vectors to the sum, and advance *data. Callers pass a constant `n`, so that the loop is unrolled. */
__attribute__((target("avx2"))) static inline __m256i add_vectors(__m256i sum, const uint8_t **data, size_t n)
{
    for (size_t i = 0; i < n; i++, *data += WN_VECTOR)
        sum = add_words(sum, load(*data));
    return sum;
}

/* Return the raw sum of one chunk. `len` must be even, and between WN_VECTOR and WN_CHUNK. */
__attribute__((target("avx2"))) static inline uint64_t sum_chunk(const uint8_t *data, size_t len)
{
    /* Begin with the len % WN_VECTOR bytes that do not fill a vector: load a whole vector, and mask the other bytes. */
    static const uint64_t ones_then_zeros[8] = {~0ull, ~0ull, ~0ull, ~0ull};
    const size_t head = len % WN_VECTOR, vectors = len / WN_VECTOR;
    const __m256i mask = load((const uint8_t *)ones_then_zeros + WN_VECTOR - head);
    __m256i sum = add_words(_mm256_setzero_si256(), _mm256_and_si256(load(data), mask));
    const uint8_t *end = data + len;
    data += head;
    if (vectors & 1)
        sum = add_vectors(sum, &data, 1);
    if (vectors & 2)
        sum = add_vectors(sum, &data, 2);
    if (vectors & 4)
        sum = add_vectors(sum, &data, 4);
    while (data < end)
        sum = add_vectors(sum, &data, 8);
    return (uint64_t)((int64_t)add_lanes(sum) + (int64_t)((vectors + 1) * (WN_VECTOR / 2) * WN_BIAS));
}

/* Return the raw sum of a buffer that is too short or too long for sum_chunk, or has an odd length. */
__attribute__((target("avx2"), noinline)) static uint64_t sum_chunks(const uint8_t *data, size_t len)
{
    uint64_t sum = 0;
    while (len >= WN_VECTOR) {
        const size_t chunk_len = len < WN_CHUNK ? len & ~(size_t)1 : WN_CHUNK;
        sum += sum_chunk(data, chunk_len);
        data += chunk_len;
        len -= chunk_len;
    }
    return wn_csum_raw_tail(data, len, sum);
}

__attribute__((target("avx2"))) uint64_t wn_csum_raw_avx2(const uint8_t *data, size_t len)
{
    return len >= WN_VECTOR && len <= WN_CHUNK && len % 2 == 0 ? sum_chunk(data, len) : sum_chunks(data, len);
}

#else
/* ISO C requires a declaration in every translation unit. */
typedef int wn_checksum_x86_is_empty;
#endif
