/* dump.c - searches arbitrary bytes, as a dump of the conntrack table, for 10.32.0.1. Each entry that is found must be
 * complete and contain that address.
 *
 * Input: a netlink datagram */
#include "fuzz.h"

static const uint8_t key[WN_CT_KEY_LEN] = {4, 10, 32, 0, 1};

static int has_address(const uint8_t *message, size_t len)
{
    for (size_t at = 0; at + 4 <= len; at++)
        if (memcmp(message + at, key + 1, 4) == 0)
            return 1;
    return 0;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    uint8_t *datagram = exact_copy(data, size);
    wn_ct_search search = {.keys = key, .key_count = 1, .mark = 1};
    search.ignored = calloc(WN_CT_IGNORED_MAX, sizeof *search.ignored);
    for (size_t at = 0; (at = wn_ct_find(&search, datagram, size, at)) != size;) {
        uint32_t len;
        uint16_t type;
        memcpy(&len, datagram + at, sizeof len);
        memcpy(&type, datagram + at + 4, sizeof type);
        CHECK(len >= 16 && at + len <= size);
        CHECK(type < 16 || has_address(datagram + at, len));
        wn_ct_ignore(&search);
        at += (len + 3) & ~3u;
    }
    free(search.ignored);
    free(datagram);
    return 0;
}
