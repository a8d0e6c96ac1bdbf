/* bytes.h - loads and stores integers at unaligned addresses. wn_get and wn_put use network byte order.
 *
 * Every function reads or writes exactly the number of bits in its name. The caller must have checked the bounds. */
#ifndef WEFT_BYTES_H
#define WEFT_BYTES_H

#include <endian.h>
#include <stdint.h>
#include <string.h>

/* Loads in the machine's byte order, for code that works with either order. */
static inline uint16_t wn_load_u16(const uint8_t *from)
{
    uint16_t value;
    memcpy(&value, from, sizeof value);
    return value;
}

static inline uint32_t wn_load_u32(const uint8_t *from)
{
    uint32_t value;
    memcpy(&value, from, sizeof value);
    return value;
}

static inline uint64_t wn_load_u64(const uint8_t *from)
{
    uint64_t value;
    memcpy(&value, from, sizeof value);
    return value;
}

static inline uint16_t wn_get16(const uint8_t *from) { return be16toh(wn_load_u16(from)); }
static inline uint32_t wn_get32(const uint8_t *from) { return be32toh(wn_load_u32(from)); }
static inline uint64_t wn_get64(const uint8_t *from) { return be64toh(wn_load_u64(from)); }

static inline void wn_put16(uint8_t *to, uint16_t value) { memcpy(to, &(uint16_t){htobe16(value)}, sizeof value); }
static inline void wn_put32(uint8_t *to, uint32_t value) { memcpy(to, &(uint32_t){htobe32(value)}, sizeof value); }
static inline void wn_put64(uint8_t *to, uint64_t value) { memcpy(to, &(uint64_t){htobe64(value)}, sizeof value); }

#endif
