/* The image preloads this library into Debian 12's nft, which crashes on newer versions' objects.
 *
 * All programs of a host share one ruleset, and nft loads the sets of all tables before most
 * commands. These functions of libnftnl hide from nft what it may not understand. They change only
 * what nft reads, never what it writes.
 *
 * A newer nft in the image would be no remedy: its sets would crash the nft of older hosts.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <linux/netfilter/nf_tables.h>
#include <linux/netlink.h>
#include <stdio.h>
#include <string.h>

/* These headers need the ones above. */
#include <libnftnl/expr.h>
#include <libnftnl/set.h>
#include <libnftnl/udata.h>

/* Declare the variable "original", with libnftnl's own version of a function. */
#define FIND_ORIGINAL(function)            \
    static __typeof__(function) *original; \
    if (!original)                         \
    original = (__typeof__(function) *)dlsym(RTLD_NEXT, #function)

/* A record of user data is one byte of type, one byte of length, and the value. */
enum { RECORD_HEADER_LEN = 2 };

/* The numbers of some kinds of expressions in user data, from nft's include/expression.h. */
enum { EXPR_VERDICT = 1, EXPR_PAYLOAD = 7, EXPR_CONCAT = 13 };

/* Return whether nft can parse a record. That of a "typeof" begins with a record of its kind. */
static bool is_readable(const uint8_t *record)
{
    uint32_t kind;

    if (record[0] != NFTNL_UDATA_SET_KEY_TYPEOF && record[0] != NFTNL_UDATA_SET_DATA_TYPEOF)
        return true;
    const uint8_t *first = record + RECORD_HEADER_LEN;
    if (record[1] < RECORD_HEADER_LEN + sizeof kind || first[0] != NFTNL_UDATA_SET_TYPEOF_EXPR)
        return false;
    memcpy(&kind, first + RECORD_HEADER_LEN, sizeof kind);
    return kind == EXPR_VERDICT || (kind >= EXPR_PAYLOAD && kind <= EXPR_CONCAT);
}

/* Hide other kinds of "typeof", such as the one that nft 1.1.2 and newer store for plain types.
 * nft then uses the data types that the kernel reports. */
const void *nftnl_set_get_data(const struct nftnl_set *set, uint16_t attribute, uint32_t *len)
{
    /* nft has one thread, and is done with the user data of one set before it reads the next */
    static uint8_t kept[NFT_USERDATA_MAXLEN];
    FIND_ORIGINAL(nftnl_set_get_data);

    const uint8_t *data = original(set, attribute, len);
    if (attribute != NFTNL_SET_USERDATA || !data || *len > sizeof kept)
        return data;

    uint32_t kept_len = 0;
    for (uint32_t at = 0; at + RECORD_HEADER_LEN <= *len;) {
        uint32_t record_len = RECORD_HEADER_LEN + data[at + 1];
        if (at + record_len > *len)
            break;
        if (is_readable(data + at)) {
            memcpy(kept + kept_len, data + at, record_len);
            kept_len += record_len;
        }
        at += record_len;
    }
    *len = kept_len;
    return kept;
}

/* Hide the statements of a set, such as "last". The node reads none of them. */
bool nftnl_set_is_set(const struct nftnl_set *set, uint16_t attribute)
{
    FIND_ORIGINAL(nftnl_set_is_set);
    return attribute != NFTNL_SET_EXPR && attribute != NFTNL_SET_EXPRESSIONS && original(set, attribute);
}

/* Hide the statements of a set's element. */
bool nftnl_set_elem_is_set(const struct nftnl_set_elem *element, uint16_t attribute)
{
    FIND_ORIGINAL(nftnl_set_elem_is_set);
    return attribute != NFTNL_SET_ELEM_EXPR && attribute != NFTNL_SET_ELEM_EXPRESSIONS && original(element, attribute);
}

/* Rename bitwise operations on two registers: nft aborts at an unknown operation, but it reports
 * an unknown expression and continues. */
const char *nftnl_expr_get_str(const struct nftnl_expr *expression, uint16_t attribute)
{
    FIND_ORIGINAL(nftnl_expr_get_str);
    const char *text = original(expression, attribute);
    if (attribute == NFTNL_EXPR_NAME && text && strcmp(text, "bitwise") == 0 &&
        nftnl_expr_get_u32(expression, NFTNL_EXPR_BITWISE_OP) > NFT_BITWISE_RSHIFT)
        return "bitwise of two registers";
    return text;
}
