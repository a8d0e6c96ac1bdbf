/* slow_flush.c - a library for LD_PRELOAD, with which each flush of a file takes FLUSH_MS longer, as on a slow disk. */
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int after_delay(long call, int fd)
{
    struct timespec left = {FLUSH_MS / 1000, FLUSH_MS % 1000 * 1000000L};
    while (nanosleep(&left, &left) != 0)
        continue;
    return (int)syscall(call, fd);
}

int fsync(int fd) { return after_delay(SYS_fsync, fd); }
int fdatasync(int fd) { return after_delay(SYS_fdatasync, fd); }
