/* address.h - helpers for underlay addresses of both families (wn_addr), and for their socket addresses. */
#ifndef WN_ADDRESS_H
#define WN_ADDRESS_H

#include <netinet/in.h>
#include <stdbool.h>
#include <string.h>
#include <sys/socket.h>

#include "weft_native.h"

#define WN_MAPPED_LEN 12 /* length of ::ffff:0:0/96, the prefix of an IPv4 address in a wn_addr */

/* A socket address: an IP address with a port, in the kernel's format. */
typedef union wn_endpoint {
    struct sockaddr any;
    struct sockaddr_in ipv4;
    struct sockaddr_in6 ipv6;
} wn_endpoint;

static inline bool wn_addr_equal(const wn_addr *a, const wn_addr *b) { return memcmp(a, b, sizeof *a) == 0; }

static inline bool wn_addr_is_set(const wn_addr *addr) { return !wn_addr_equal(addr, &(wn_addr){{0}}); }

static inline int wn_addr_family(const wn_addr *addr)
{
    return memcmp(addr, &(wn_addr){{[10] = 0xff, 0xff}}, WN_MAPPED_LEN) == 0 ? WN_IPV4 : WN_IPV6;
}

/* Convert an IPv4 address in network order to a wn_addr. 0 becomes the unset address. */
static inline wn_addr wn_addr_of_ipv4(uint32_t ipv4)
{
    wn_addr addr = {{[10] = 0xff, 0xff}};
    memcpy(addr.bytes + WN_MAPPED_LEN, &ipv4, sizeof ipv4);
    return ipv4 ? addr : (wn_addr){{0}};
}

/* Return the IPv4 address in a wn_addr, in network order; 0 if the address is not set. */
static inline uint32_t wn_addr_ipv4(const wn_addr *addr)
{
    uint32_t ipv4 = 0;
    memcpy(&ipv4, addr->bytes + WN_MAPPED_LEN, sizeof ipv4);
    return ipv4;
}

/* Make an endpoint of the family WN_IPV4 or WN_IPV6. An unset address becomes the wildcard address. */
static inline wn_endpoint wn_endpoint_of(int family, const wn_addr *addr, uint16_t port)
{
    wn_endpoint at = {.ipv6 = {.sin6_family = AF_INET6, .sin6_port = htons(port)}};
    if (family == WN_IPV4)
        at.ipv4 =
            (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = wn_addr_ipv4(addr)};
    else
        memcpy(&at.ipv6.sin6_addr, addr, sizeof *addr);
    return at;
}

static inline int wn_endpoint_family(const wn_endpoint *at)
{
    return at->any.sa_family == AF_INET6 ? WN_IPV6 : WN_IPV4;
}

static inline socklen_t wn_endpoint_len(const wn_endpoint *at)
{
    return wn_endpoint_family(at) == WN_IPV6 ? sizeof at->ipv6 : sizeof at->ipv4;
}

static inline wn_addr wn_endpoint_addr(const wn_endpoint *at)
{
    wn_addr addr;
    if (wn_endpoint_family(at) == WN_IPV4)
        return wn_addr_of_ipv4(at->ipv4.sin_addr.s_addr);
    memcpy(&addr, &at->ipv6.sin6_addr, sizeof addr);
    return addr;
}

/* Return the port in host order. */
static inline uint16_t wn_endpoint_port(const wn_endpoint *at)
{
    return ntohs(wn_endpoint_family(at) == WN_IPV6 ? at->ipv6.sin6_port : at->ipv4.sin_port);
}

#endif
