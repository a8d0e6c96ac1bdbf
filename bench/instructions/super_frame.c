/* super_frame - passes TCP super-frames through the workers of two routers in one process, for callgrind to count.
 *
 *   super_frame COUNT
 *
 * The routers encrypt by AES-256-GCM, and exchange GSO batches over the loopback interface. A pair of Unix sockets
 * stands for each TAP, so no privilege is needed. One super-frame is under way at a time, and has to arrive unchanged.
 * The program uses only calls that release 0.5.0 has too.
 */
#define _GNU_SOURCE 1
#include <arpa/inet.h>
#include <fcntl.h>
#include <linux/virtio_net.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <unistd.h>

#include "weft_native.h"

/* This file is also compiled with the headers of release 0.5.0, which have other names for the GSO types. */
#ifdef WN_JOIN_KINDS
#define gso_types joins
#define WN_COALESCE_ALL WN_JOIN_ALL
#endif

/* What Linux sends from a container with the MTU 1414: 47 segments behind headers with the timestamps option. */
enum { MTU = 1414, IP_AT = 14, TCP_AT = IP_AT + 20, PAYLOAD_AT = TCP_AT + 32 };
enum { SEGMENT = MTU - (PAYLOAD_AT - IP_AT), PAYLOAD = 47 * SEGMENT };
enum { BUFFER_BYTES = 1 << 20, WAIT_S = 60 };

typedef struct super_frame {
    struct virtio_net_hdr vnet;
    uint8_t bytes[PAYLOAD_AT + PAYLOAD];
} super_frame;

typedef struct router {
    wn_datapath *dp;
    wn_workers_settings settings;
    uint16_t port;
    int bridge; /* the other end of its port */
} router;

static const wn_addr LOOPBACK = {{[10] = 0xff, 0xff, 127, 0, 0, 1}};
static const uint8_t NAMES[2][WN_NAME_LEN] = {{0xce, 0, 0, 0, 0, 1}, {0xce, 0, 0, 0, 0, 2}};

static void require(int condition, const char *what)
{
    if (!condition) {
        fprintf(stderr, "super_frame: cannot %s\n", what);
        exit(1);
    }
}

static uint16_t free_port(void)
{
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t len = sizeof at;
    const int fd = socket(AF_INET, SOCK_DGRAM, 0);
    require(bind(fd, (struct sockaddr *)&at, len) == 0 && getsockname(fd, (struct sockaddr *)&at, &len) == 0,
            "find a free UDP port");
    close(fd);
    return ntohs(at.sin_port);
}

static router open_router(void)
{
    int ends[2], err = 0;
    require(socketpair(AF_UNIX, SOCK_DGRAM, 0, ends) == 0 && fcntl(ends[0], F_SETFL, O_NONBLOCK) == 0, "make a port");
    setsockopt(ends[1], SOL_SOCKET, SO_RCVTIMEO, &(struct timeval){.tv_sec = WAIT_S}, sizeof(struct timeval));
    router made = {.dp = wn_datapath_new(),
                   .settings = {.port_fd = ends[0],
                                .kind = WN_PORT_TAP,
                                .gso_types = WN_COALESCE_ALL,
                                .sockets = {{-1, -1}, {-1, -1}},
                                .workers = 1,
                                .queue_bytes = BUFFER_BYTES},
                   .port = free_port(),
                   .bridge = ends[1]};
    require(made.dp && wn_udp_open(&made.settings.sockets, WN_IPV4, &LOOPBACK, made.port, BUFFER_BYTES, &err) == WN_OK,
            "open the sleeve's sockets");
    return made;
}

/* Start the workers of one of two routers, with the other as its only neighbour. */
static void start_router(const router both[2], uint16_t ourself)
{
    static const uint8_t key[WN_KEY_LEN] = {1};
    const uint16_t peer = !ourself, forwarder = 0;
    wn_datapath *dp = both[ourself].dp;
    wn_tables *tables = wn_tables_new(2, ourself, 1);
    require(tables && wn_tables_set_peer(tables, 0, NAMES[0]) == WN_OK &&
                wn_tables_set_peer(tables, 1, NAMES[1]) == WN_OK &&
                wn_tables_set_neighbour(tables, peer, forwarder) == WN_OK &&
                wn_tables_set_unicast(tables, peer, forwarder) == WN_OK &&
                wn_tables_set_broadcast(tables, ourself, &forwarder, 1) == WN_OK,
            "make the tables");
    wn_datapath_swap(dp, tables);
    wn_datapath_set_port_mtu(dp, MTU);
    require(wn_forwarder_set(dp, forwarder, peer, NAMES[peer], &LOOPBACK, both[peer].port) == WN_OK &&
                wn_forwarder_set_key(dp, forwarder, WN_CIPHER_GCM, key, ourself) == WN_OK &&
                wn_forwarder_set_mtu(dp, forwarder, MTU, WN_OVERHEAD_ENCRYPTED, 1) == WN_OK,
            "set the forwarder");
    require(wn_workers_start(dp, &both[ourself].settings) != NULL, "start the workers");
}

/* Build a super-frame from the container of one router to that of the other. */
static void build(super_frame *frame, uint8_t from)
{
    const uint8_t source = 1 + from, destination = 2 - from;
    uint8_t *ip = frame->bytes + IP_AT, *tcp = frame->bytes + TCP_AT;
    frame->vnet = (struct virtio_net_hdr){.flags = VIRTIO_NET_HDR_F_NEEDS_CSUM,
                                          .gso_type = VIRTIO_NET_HDR_GSO_TCPV4,
                                          .hdr_len = PAYLOAD_AT,
                                          .gso_size = SEGMENT,
                                          .csum_start = TCP_AT,
                                          .csum_offset = 16};
    memcpy(frame->bytes, (uint8_t[IP_AT]){2, [5] = destination, 2, [11] = source, 0x08}, IP_AT);
    memcpy(ip, (uint8_t[20]){0x45, [6] = 0x40, 0, 64, IPPROTO_TCP, [12] = 10, [15] = source, 10, [19] = destination},
           20);
    memcpy(ip + 2, &(uint16_t){htons(PAYLOAD_AT - IP_AT + PAYLOAD)}, 2);
    wn_ip4_set_csum(ip, 20);
    memcpy(tcp, (uint8_t[32]){0x80, 0, 0, 80, [12] = 0x80, 0x18, 1, [20] = 1, 1, 8, 10}, 32); /* ACK and PSH */
    for (size_t i = 0; i < PAYLOAD; i++)
        frame->bytes[PAYLOAD_AT + i] = (uint8_t)(i % 251);
}

static void pass(const router both[2], uint8_t from, const super_frame *frame)
{
    static super_frame got;
    require(write(both[from].bridge, frame, sizeof *frame) == sizeof *frame, "write a super-frame");
    /* it fills two GSO batches, and the receiver may deliver the first before the second arrives */
    for (ssize_t done = 0, len; done < PAYLOAD; done += len) {
        len = read(both[!from].bridge, &got, sizeof got) - (ssize_t)(sizeof got.vnet + PAYLOAD_AT);
        require(len > 0 && len <= PAYLOAD - done &&
                    memcmp(got.bytes + PAYLOAD_AT, frame->bytes + PAYLOAD_AT + done, (size_t)len) == 0,
                "read the payload unchanged");
    }
}

/* Let each thread run until it waits, so that the workers take the same steps however busy the machine is. */
static void run_in_turns(void)
{
    cpu_set_t cpus;
    CPU_ZERO(&cpus);
    CPU_SET(sched_getcpu(), &cpus);
    require(sched_setaffinity(0, sizeof cpus, &cpus) == 0 &&
                sched_setscheduler(0, SCHED_BATCH, &(struct sched_param){0}) == 0,
            "set the scheduling");
}

int main(int argc, char **argv)
{
    static super_frame frames[2];
    require(argc == 2, "run without a count");
    run_in_turns();
    const router both[2] = {open_router(), open_router()};
    for (uint8_t i = 0; i < 2; i++) {
        start_router(both, i);
        build(&frames[i], i);
    }
    pass(both, 1, &frames[1]); /* the routers learn the receiver's MAC address */
    for (int left = atoi(argv[1]); left > 0; left--)
        pass(both, 0, &frames[0]);
    return 0;
}
