/* minimal_tunnel.c - the least work with which a program in user space can encrypt a TCP stream between two bridges.
 *
 *   minimal_tunnel TAP PEER
 *
 * It is the reference for the router's encrypted path, and protects nothing: its key is fixed, and both ends use the
 * same nonces. One thread reads a super-frame from the TAP, splits it into datagrams without regard to its TCP
 * segments, encrypts each, and sends them as GSO batches. The other end decrypts them into one buffer, which it writes
 * to its TAP when the frame is complete. There are no queues, lookups or replay window, and a datagram that is lost or
 * out of order loses the whole frame. Both ends sum all bytes, as a tunnel must that sends segments with checksums.
 *
 *     datagram:  number (4) | offset (4) | frame's length (4) | part of the frame, encrypted | tag (16)
 *
 * The first 12 bytes are also the nonce. Once it forwards, the program prints "ready" and the name of its cipher code.
 */
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <netinet/udp.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/ioctl.h>
#include <unistd.h>

/* For wide() and backend(): the router's own choice among the libraries, and among their code for each CPU. Its
 * functions for datagrams are not used, because a reference must not become slower or faster with them. */
#include "crypto/gcm.c"

#define PORT 7000
#define SOCKET_BUFFER_BYTES (8 << 20) /* as the router's */
#define DATAGRAM_LEN 1472u            /* fills an underlay MTU of 1500 */
#define GSO_BATCH_LEN (44 * DATAGRAM_LEN)
#define BUFFER_LEN 70000u
/* One direction has at most this many reads in a row, and ends its turn after a short one such as an ACK. */
#define TURN_READS 8
#define SHORT_READ_LEN 1000

struct header {
    uint32_t number, offset, frame_len;
};

#define OVERHEAD (sizeof(struct header) + WN_TAG_LEN)
#define PART_LEN (DATAGRAM_LEN - OVERHEAD)

static int tap, udp;
static struct sockaddr_in peer;
static wn_gcm_key subkey;
static EVP_CIPHER_CTX *openssl;
static uint8_t captured[BUFFER_LEN], datagrams[BUFFER_LEN], reassembled[BUFFER_LEN];

static int checked(int result, const char *what)
{
    if (result < 0) {
        fprintf(stderr, "minimal_tunnel: %s: %s\n", what, strerror(errno));
        exit(1);
    }
    return result;
}

#if defined(__x86_64__)
__attribute__((target_clones("avx2", "default")))
#endif
static void sum(const uint8_t *data, size_t len)
{
    uint64_t total = 0;
    for (size_t i = 0; i < len / 4; i++)
        total += ((const uint32_t *)data)[i];
    __asm__ volatile("" : : "r"(total)); /* keeps the compiler from dropping the loop */
}

static bool seal_part(uint8_t *datagram, const uint8_t *part, size_t len)
{
    uint8_t *text = datagram + sizeof(struct header), *tag = text + len;
#ifdef WEFT_IPSEC_MB
    if (manager) {
        struct gcm_context_data context;
        IMB_AES256_GCM_ENC(manager, &subkey.expanded, &context, text, part, len, datagram, NULL, 0, tag, WN_TAG_LEN);
        return true;
    }
#endif
    int done;
    return EVP_EncryptInit_ex(openssl, NULL, NULL, NULL, datagram) == 1 &&
           EVP_EncryptUpdate(openssl, text, &done, part, (int)len) == 1 &&
           EVP_EncryptFinal_ex(openssl, tag, &done) == 1 &&
           EVP_CIPHER_CTX_ctrl(openssl, EVP_CTRL_GCM_GET_TAG, WN_TAG_LEN, tag) == 1;
}

static bool open_part(uint8_t *datagram, uint8_t *part, size_t len)
{
    uint8_t *text = datagram + sizeof(struct header), *tag = text + len;
#ifdef WEFT_IPSEC_MB
    if (manager) {
        struct gcm_context_data context;
        uint8_t ours[WN_TAG_LEN];
        IMB_AES256_GCM_DEC(manager, &subkey.expanded, &context, part, text, len, datagram, NULL, 0, ours, WN_TAG_LEN);
        return memcmp(ours, tag, WN_TAG_LEN) == 0;
    }
#endif
    int done;
    return EVP_DecryptInit_ex(openssl, NULL, NULL, NULL, datagram) == 1 &&
           EVP_DecryptUpdate(openssl, part, &done, text, (int)len) == 1 &&
           EVP_CIPHER_CTX_ctrl(openssl, EVP_CTRL_GCM_SET_TAG, WN_TAG_LEN, tag) == 1 &&
           EVP_DecryptFinal_ex(openssl, part + len, &done) == 1;
}

/* Forward one frame from the TAP, with its virtio-net header; return the result of the read. */
static ssize_t send_frame(void)
{
    static uint32_t number;
    const ssize_t frame_len = read(tap, captured, sizeof captured);
    size_t batch_len = 0;
    for (ssize_t offset = 0; offset < frame_len;) {
        const size_t left = (size_t)(frame_len - offset), len = left < PART_LEN ? left : PART_LEN;
        const struct header header = {number++, (uint32_t)offset, (uint32_t)frame_len};
        memcpy(datagrams + batch_len, &header, sizeof header);
        sum(captured + offset, len);
        if (!seal_part(datagrams + batch_len, captured + offset, len))
            break;
        offset += (ssize_t)len;
        batch_len += len + OVERHEAD;
        if (batch_len == GSO_BATCH_LEN || offset == frame_len) {
            sendto(udp, datagrams, batch_len, 0, (struct sockaddr *)&peer, sizeof peer);
            batch_len = 0;
        }
    }
    return frame_len;
}

/* Take one GRO batch from the socket, and write each frame that it completes; return the result of the read. */
static ssize_t receive_batch(void)
{
    static size_t filled;
    const ssize_t batch_len = recv(udp, datagrams, sizeof datagrams, MSG_DONTWAIT);
    for (ssize_t at = 0; at + (ssize_t)OVERHEAD < batch_len; at += DATAGRAM_LEN) {
        const size_t left = (size_t)(batch_len - at) - OVERHEAD, len = left < PART_LEN ? left : PART_LEN;
        struct header header;
        memcpy(&header, datagrams + at, sizeof header);
        if (header.offset == 0)
            filled = 0;
        if (header.offset != filled || filled + len > sizeof reassembled ||
            !open_part(datagrams + at, reassembled + filled, len))
            continue;
        sum(reassembled + filled, len);
        filled += len;
        if (filled == header.frame_len && write(tap, reassembled, filled) < 0)
            filled = 0; /* the TAP is down */
    }
    return batch_len;
}

static void set_key(void)
{
    static const uint8_t zeros[WN_KEY_LEN];
    wn_gcm_derive(&subkey, zeros, 0, 0, 0);
    openssl = EVP_CIPHER_CTX_new();
    if (!openssl || EVP_EncryptInit_ex(openssl, EVP_aes_256_gcm(), NULL, subkey.raw, NULL) != 1) {
        fprintf(stderr, "minimal_tunnel: OpenSSL has no AES-256-GCM\n");
        exit(1);
    }
}

static void open_tap(const char *name)
{
    struct ifreq device = {.ifr_flags = IFF_TAP | IFF_NO_PI | IFF_VNET_HDR};
    snprintf(device.ifr_name, sizeof device.ifr_name, "%s", name);
    tap = checked(open("/dev/net/tun", O_RDWR | O_NONBLOCK), "/dev/net/tun");
    checked(ioctl(tap, TUNSETIFF, &device), name);
    checked(ioctl(tap, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4), "the TAP's offloads");
}

static void set_option(int level, int option, int value, const char *name)
{
    checked(setsockopt(udp, level, option, &value, sizeof value), name);
}

static void open_socket(void)
{
    const struct sockaddr_in any = {.sin_family = AF_INET, .sin_port = htons(PORT)};
    udp = checked(socket(AF_INET, SOCK_DGRAM, 0), "socket");
    set_option(SOL_UDP, UDP_SEGMENT, DATAGRAM_LEN, "UDP_SEGMENT");
    set_option(SOL_UDP, UDP_GRO, 1, "UDP_GRO");
    set_option(SOL_SOCKET, SO_SNDBUFFORCE, SOCKET_BUFFER_BYTES, "SO_SNDBUFFORCE");
    set_option(SOL_SOCKET, SO_RCVBUFFORCE, SOCKET_BUFFER_BYTES, "SO_RCVBUFFORCE");
    checked(bind(udp, (const struct sockaddr *)&any, sizeof any), "bind");
}

static void watch(int poller, int fd)
{
    struct epoll_event event = {.events = EPOLLIN, .data.fd = fd};
    checked(epoll_ctl(poller, EPOLL_CTL_ADD, fd, &event), "epoll_ctl");
}

int main(int argc, char **argv)
{
    peer = (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(PORT)};
    if (argc != 3 || inet_pton(AF_INET, argv[2], &peer.sin_addr) != 1) {
        fprintf(stderr, "usage: minimal_tunnel TAP PEER\n");
        return 2;
    }
    set_key();
    open_tap(argv[1]);
    open_socket();
    const int poller = checked(epoll_create1(0), "epoll_create1");
    watch(poller, tap);
    watch(poller, udp);
    printf("ready %s\n", backend());
    fflush(stdout);
    for (;;) {
        struct epoll_event ready[2];
        for (int left = epoll_wait(poller, ready, 2, -1); left > 0; left--)
            for (int reads = 0; reads < TURN_READS; reads++)
                if ((ready[left - 1].data.fd == tap ? send_frame() : receive_batch()) <= SHORT_READ_LEN)
                    break;
    }
}
