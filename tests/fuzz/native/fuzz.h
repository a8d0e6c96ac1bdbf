/* fuzz.h - defines what every fuzz target uses: a reader for the input, the CHECK macro, and reference checksums.
 *
 * The reference functions (slow_*) share no code with native/src, so they cannot share its bugs. README.md lists the
 * targets. In the head of each target, "Input:" gives the format of the fuzzer's data, with sizes in bytes. */
#ifndef WEFT_FUZZ_H
#define WEFT_FUZZ_H

#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "weft_native.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

#define CHECK(condition)                                                                  \
    do {                                                                                  \
        if (!(condition)) {                                                               \
            fprintf(stderr, "%s:%d: CHECK failed: %s\n", __FILE__, __LINE__, #condition); \
            abort();                                                                      \
        }                                                                                 \
    } while (0)

/* Copy data into memory of exactly its size, so that the address sanitizer sees every access beyond its end. */
static inline uint8_t *exact_copy(const uint8_t *data, size_t size)
{
    uint8_t *copy = malloc(size ? size : 1);
    CHECK(copy != NULL);
    if (size)
        memcpy(copy, data, size);
    return copy;
}

/* A reader for the fuzzer's input. After the end of the input, it returns zeros. */
typedef struct source {
    const uint8_t *at;
    size_t left;
} source;

static inline uint8_t take8(source *from)
{
    if (from->left == 0)
        return 0;
    from->left--;
    return *from->at++;
}

static inline uint16_t take16(source *from)
{
    const unsigned high = take8(from);
    return (uint16_t)(high << 8 | take8(from));
}

static inline const uint8_t *take_bytes(source *from, size_t want, size_t *got)
{
    const uint8_t *at = from->at;
    *got = want < from->left ? want : from->left;
    from->at += *got;
    from->left -= *got;
    return at;
}

static inline uint16_t get16(const uint8_t *at) { return (uint16_t)((unsigned)at[0] << 8 | at[1]); }

static inline void put16(uint8_t *at, unsigned value)
{
    at[0] = (uint8_t)(value >> 8 & 0xff);
    at[1] = (uint8_t)(value & 0xff);
}

/* Return the sum of RFC 1071, computed word by word. The result is folded to 16 bits, but not complemented. */
static inline uint32_t slow_sum(const uint8_t *data, size_t size, uint32_t start)
{
    uint64_t sum = start;
    for (size_t i = 0; i + 1 < size; i += 2)
        sum += (uint32_t)data[i] << 8 | data[i + 1];
    if (size % 2)
        sum += (uint32_t)data[size - 1] << 8;
    while (sum >> 16)
        sum = (sum & 0xffff) + (sum >> 16);
    return (uint32_t)sum;
}

/* Return the sum of a TCP, UDP or ICMPv6 message and its pseudo header, which is 0xffff if the checksum is right. */
static inline uint32_t slow_l4_sum(const uint8_t *addrs, size_t addrs_len, uint8_t proto, const uint8_t *l4,
                                   size_t l4_len)
{
    return slow_sum(l4, l4_len, slow_sum(addrs, addrs_len, proto + (uint32_t)l4_len));
}

#endif
