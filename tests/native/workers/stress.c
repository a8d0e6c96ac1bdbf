/* Two routers with eight workers each send encrypted flows to each other, while keys and forwarders change.
 * It checks that each flow stays in order, that no frame is lost uncounted, and that none counts as a replay, as one
 * with a repeated nonce would. The argument is the cipher. It needs CAP_NET_ADMIN for its socket buffers. */
#define _GNU_SOURCE 1
#include <stdbool.h>
#include <sys/socket.h>
#include <unistd.h>

#include "node.h"

enum { WORKERS = 8, FLOWS = 64, PORTS = 4, ROUNDS = 4, FRAMES = 256, PAYLOAD = 33000, VNET = 10, BUFFER = 64 << 20 };
#define HEADERS 42
#define LINK 0

typedef struct router {
    uint8_t self;
    wn_datapath *dp;
    wn_workers *workers;
    wn_workers_settings settings;
    uint16_t udp_port;
    int bridge[PORTS]; /* the far ends of the port and of its further queues */
    uint32_t sent[FLOWS];
    uint32_t expected[FLOWS];
    uint64_t n_sent, n_received;
} router;

static router routers[2];
static const wn_addr *const loopback = &ADDRS[TO_B];

static void set_link(const router *r)
{
    const uint8_t other = !r->self;
    CHECK(wn_forwarder_set(r->dp, LINK, other, NAMES[other], loopback, routers[other].udp_port) == WN_OK);
    CHECK(wn_forwarder_set_mtu(r->dp, LINK, 40000, WN_OVERHEAD_ENCRYPTED, 0) == WN_OK);
    wn_tables *tables = wn_tables_new(2, r->self, 1);
    for (uint16_t peer = 0; peer < 2; peer++)
        CHECK(wn_tables_set_peer(tables, peer, NAMES[peer]) == WN_OK);
    CHECK(wn_tables_set_neighbour(tables, other, LINK) == WN_OK && wn_tables_set_unicast(tables, other, LINK) == WN_OK);
    CHECK(wn_tables_set_broadcast(tables, r->self, &(uint16_t){LINK}, 1) == WN_OK);
    wn_datapath_swap(r->dp, tables);
}

static void open_router(router *r)
{
    int err = 0;
    *r = (router){.self = (uint8_t)(r - routers), .dp = wn_datapath_new()};
    r->udp_port = (uint16_t)(6783 + r->self);
    r->settings = (wn_workers_settings){.kind = WN_PORT_TAP,
                                        .sockets = {{-1, -1}, {-1, -1}},
                                        .workers = WORKERS,
                                        .queue_bytes = BUFFER,
                                        .n_tap_queues = PORTS - 1};
    CHECK(wn_udp_open(&r->settings.sockets, WN_IPV4, loopback, r->udp_port, BUFFER, &err) == WN_OK);
    for (int i = 0; i < PORTS; i++) {
        int ends[2];
        CHECK(socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_NONBLOCK, 0, ends) == 0);
        for (int end = 0; end < 2; end++)
            CHECK(setsockopt(ends[end], SOL_SOCKET, SO_SNDBUFFORCE, &(int){BUFFER}, sizeof(int)) == 0);
        *(i ? &r->settings.tap_queues[i - 1] : &r->settings.port_fd) = ends[0];
        r->bridge[i] = ends[1];
    }
}

static void send_frames(router *r, uint32_t count)
{
    static uint8_t data[VNET + HEADERS + PAYLOAD];
    const shape form = {.version = 4, .proto = 17, .payload = PAYLOAD, .src = r->self + 1, .dst = 2 - r->self};
    build_frame(data + VNET, &form);
    for (uint32_t i = 0; i < count; i++, r->n_sent++) {
        const uint32_t flow = (uint32_t)(r->n_sent / 3 % FLOWS);
        put16(data + VNET + 34, flow);
        memcpy(data + VNET + HEADERS, &r->sent[flow], sizeof r->sent[flow]);
        r->sent[flow]++;
        CHECK(write(r->bridge[flow % PORTS], data, sizeof data) == (ssize_t)sizeof data);
    }
}

static void receive_frames(router *r)
{
    static uint8_t data[1 << 16];
    for (ssize_t got; (got = read(r->bridge[0], data, sizeof data)) > 0; r->n_received++) {
        const uint32_t flow = get16(data + VNET + 34);
        uint32_t number;
        CHECK(got == VNET + HEADERS + PAYLOAD && flow < FLOWS && data[got - 1] == pattern(0, PAYLOAD - 1));
        memcpy(&number, data + VNET + HEADERS, sizeof number);
        CHECK(number >= r->expected[flow]);
        r->expected[flow] = number + 1;
    }
}

static uint64_t counter(const router *r, int which)
{
    uint64_t all[WN_C__COUNT];
    wn_datapath_counters(r->dp, all);
    return all[which];
}

/* CoDel may drop frames, since the sanitizer makes the workers slow. */
static bool is_all_accounted_for(void)
{
    uint64_t left = routers[0].n_sent + routers[1].n_sent;
    for (router *r = routers; r < routers + 2; r++) {
        receive_frames(r);
        left -= r->n_received + counter(r, WN_C_DROP_QUEUE_DELAY);
        CHECK(counter(r, WN_C_DROP_REPLAY) == 0 && counter(r, WN_C_DROP_DECRYPT) == 0);
    }
    return left == 0;
}

/* Each worker of a datapath that is held calls the next one, and then waits with what it has taken. */
static void await_all_workers(const router *r)
{
    while (wn_workers_started(r->workers) < WORKERS)
        usleep(1000);
}

static void run_round(uint8_t round)
{
    router *first = &routers[round % 2], *second = &routers[!first->self];
    const uint8_t key[WN_KEY_LEN] = {2, round};
    wn_workers_hold(first->dp);
    send_frames(first, FRAMES);
    CHECK((first->workers = wn_workers_start(first->dp, &first->settings)) != NULL);
    await_all_workers(first);
    wn_workers_release(first->dp);
    wn_workers_free(first->workers); /* it forwards all that it has read, and its TAP queues */

    wn_workers_hold(second->dp);
    for (router *r = routers; r < routers + 2; r++) {
        CHECK((r->workers = wn_workers_start(r->dp, &r->settings)) != NULL);
        CHECK(wn_forwarder_set_spare_key(r->dp, LINK, key) == WN_OK);
    }
    await_all_workers(second);
    wn_workers_release(second->dp);
    for (int turn = 0; turn < 8; turn++) {
        for (router *r = routers; r < routers + 2; r++) {
            send_frames(r, FRAMES / 16);
            set_link(r);
            wn_workers_set_limit(r->workers, turn == 5 ? 2 : WORKERS);
            if (turn == 2)
                CHECK(wn_forwarder_swap_keys(r->dp, LINK) == WN_OK);
        }
    }
    while (!is_all_accounted_for())
        usleep(1000);
    for (router *r = routers; r < routers + 2; r++) {
        wn_workers_free(r->workers);
        /* the next round goes on into another subkey and window */
        CHECK(wn_forwarder_set_sequence(r->dp, LINK, 1, (1u << WN_WINDOW_BITS) - FRAMES / 2) == WN_OK);
    }
}

int main(int argc, char **argv)
{
    CHECK(argc == 2);
    alarm(120);
    for (router *r = routers; r < routers + 2; r++)
        open_router(r);
    for (router *r = routers; r < routers + 2; r++) {
        set_link(r);
        CHECK(wn_forwarder_set_key(r->dp, LINK, atoi(argv[1]), (const uint8_t[WN_KEY_LEN]){1}, r->self) == WN_OK);
    }
    for (uint8_t round = 0; round < ROUNDS; round++)
        run_round(round);
    printf("%lu of %lu\n", (unsigned long)(routers[0].n_received + routers[1].n_received),
           (unsigned long)(routers[0].n_sent + routers[1].n_sent));
    return 0;
}
