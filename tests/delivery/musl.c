/* What differs with musl: the read-write lock has to prefer its writer, and the workers need a larger stack.
 * Link it with --wrap=epoll_wait. It prints the stack size of a worker. */
#include "base/datapath.h"

#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

static wn_datapath *dp;
static int finished, writers_turn, late_readers_turn;
static size_t stack_bytes;

static void *writer(void *unused)
{
    wn_workers_hold(dp);
    writers_turn = __atomic_add_fetch(&finished, 1, __ATOMIC_SEQ_CST);
    wn_workers_release(dp);
    return unused;
}

static void *late_reader(void *unused)
{
    wn_rdlock(&dp->step_lock);
    late_readers_turn = __atomic_add_fetch(&finished, 1, __ATOMIC_SEQ_CST);
    wn_rdunlock(&dp->step_lock);
    return unused;
}

/* While one reader holds the lock and a writer waits, a second reader has to wait behind the writer. */
static bool the_writer_comes_first(void)
{
    pthread_t first, second;
    wn_rdlock(&dp->step_lock);
    pthread_create(&first, NULL, writer, NULL);
    while (!__atomic_load_n(&dp->step_lock.has_writer, __ATOMIC_SEQ_CST))
        usleep(1000);
    pthread_create(&second, NULL, late_reader, NULL);
    usleep(200000); /* time to overtake, if it could */
    bool none_passed = __atomic_load_n(&finished, __ATOMIC_SEQ_CST) == 0;
    wn_rdunlock(&dp->step_lock);
    pthread_join(first, NULL);
    pthread_join(second, NULL);
    return none_passed && writers_turn == 1 && late_readers_turn == 2;
}

int __real_epoll_wait(int epoll, struct epoll_event *events, int n, int timeout);

int __wrap_epoll_wait(int epoll, struct epoll_event *events, int n, int timeout)
{
    pthread_attr_t attributes;
    pthread_getattr_np(pthread_self(), &attributes);
    pthread_attr_getstacksize(&attributes, &stack_bytes);
    return __real_epoll_wait(epoll, events, n, timeout);
}

int main(void)
{
    alarm(30);
    dp = wn_datapath_new();
    if (!the_writer_comes_first()) {
        fputs("a reader has overtaken the writer\n", stderr);
        return 1;
    }
    const int idle_port = socket(AF_UNIX, SOCK_DGRAM | SOCK_NONBLOCK, 0);
    wn_workers *workers =
        wn_workers_start(dp, &(wn_workers_settings){.port_fd = idle_port, .sockets.frag = {-1, -1}, .workers = 1});
    while (!__atomic_load_n(&stack_bytes, __ATOMIC_SEQ_CST))
        usleep(1000);
    wn_workers_free(workers);
    printf("%zu\n", stack_bytes);
    return 0;
}
