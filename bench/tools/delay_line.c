/* delay_line.c - a cable with a constant delay between two TAP devices, for kernels without netem.
 *
 *   delay_line TAP TAP MILLISECONDS
 *
 * Each frame that one device sends arrives at the other one after the delay, in order. The devices
 * must exist. They get no offloads, so frames have the size that they have on a wire. The line has
 * no rate of its own and drops nothing: while it is full, frames wait in the device's queue.
 */
#include <errno.h>
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

#define SLOTS 8192
#define FRAME_MAX 2048
#define NS_PER_S 1000000000LL

struct slot {
    int64_t due_ns;
    size_t len;
    unsigned char frame[FRAME_MAX];
};

/* The frames in flight in one direction: a ring, since the first in is the first due. */
static struct direction {
    int from, to;
    size_t entered, left;
    struct slot ring[SLOTS];
} directions[2];

static int64_t now_ns(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec * NS_PER_S + t.tv_nsec;
}

static void die(const char *what)
{
    fprintf(stderr, "delay_line: %s: %s\n", what, strerror(errno));
    exit(1);
}

static int attach(const char *name)
{
    struct ifreq device = {.ifr_flags = IFF_TAP | IFF_NO_PI};
    snprintf(device.ifr_name, sizeof device.ifr_name, "%s", name);
    int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (fd < 0 || ioctl(fd, TUNSETIFF, &device) != 0)
        die(name);
    return fd;
}

static int has_room(const struct direction *d) { return d->entered - d->left < SLOTS; }

static void take_frames(struct direction *d, int64_t delay_ns)
{
    while (has_room(d)) {
        struct slot *slot = &d->ring[d->entered % SLOTS];
        ssize_t len = read(d->from, slot->frame, sizeof slot->frame);
        if (len < 0 && errno == EAGAIN)
            return;
        if (len < 0)
            die("read");
        slot->len = (size_t)len;
        slot->due_ns = now_ns() + delay_ns;
        d->entered++;
    }
}

/* Deliver the frames that are due; return the time until the next one is, or a second. */
static int64_t deliver_frames(struct direction *d)
{
    for (; d->left != d->entered; d->left++) {
        const struct slot *slot = &d->ring[d->left % SLOTS];
        int64_t wait_ns = slot->due_ns - now_ns();
        if (wait_ns > 0)
            return wait_ns;
        if (write(d->to, slot->frame, slot->len) < 0)
            die("write");
    }
    return NS_PER_S;
}

int main(int argc, char **argv)
{
    if (argc != 4) {
        fprintf(stderr, "usage: delay_line TAP TAP MILLISECONDS\n");
        return 2;
    }
    int64_t delay_ns = (int64_t)(atof(argv[3]) * 1e6);
    directions[0].from = directions[1].to = attach(argv[1]);
    directions[1].from = directions[0].to = attach(argv[2]);
    for (;;) {
        struct pollfd readable[2];
        int64_t wait_ns = NS_PER_S;
        for (int i = 0; i < 2; i++) {
            struct direction *d = &directions[i];
            take_frames(d, delay_ns);
            int64_t next_ns = deliver_frames(d);
            wait_ns = next_ns < wait_ns ? next_ns : wait_ns;
            readable[i] = (struct pollfd){.fd = d->from, .events = has_room(d) ? POLLIN : 0};
        }
        struct timespec timeout = {wait_ns / NS_PER_S, wait_ns % NS_PER_S};
        if (ppoll(readable, 2, &timeout, NULL) < 0 && errno != EINTR)
            die("ppoll");
    }
}
