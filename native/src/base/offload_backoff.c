/* offload_backoff.c - decides when to retry an offload that the kernel has refused.
 *
 * UDP GSO and coalesced frames save most of the CPU time. But whether the kernel accepts them depends on its version,
 * on the device (checksum offload) and on the path (IPsec). Each retry may cost a failed system call, so the wait
 * before a retry doubles with each refusal, from WAIT_FIRST_S up to WAIT_MAX_S.
 */
#include <time.h>

#include "datapath.h"

#define WAIT_FIRST_S 1u
#define WAIT_MAX_S 64u

static uint32_t now_s(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    return (uint32_t)now.tv_sec;
}

bool wn_offload_backoff_expired(const wn_offload_backoff *backoff)
{
    uint32_t until_s = __atomic_load_n(&backoff->until_s, __ATOMIC_RELAXED);
    return until_s == 0 || now_s() >= until_s;
}

bool wn_offload_backoff_start(wn_offload_backoff *backoff, int err)
{
    uint32_t wait_s = __atomic_load_n(&backoff->wait_s, __ATOMIC_RELAXED);
    wait_s = wait_s == 0 ? WAIT_FIRST_S : wait_s >= WAIT_MAX_S ? WAIT_MAX_S : 2 * wait_s;
    __atomic_store_n(&backoff->wait_s, wait_s, __ATOMIC_RELAXED);
    __atomic_store_n(&backoff->until_s, now_s() + wait_s + 1, __ATOMIC_RELAXED); /* now_s rounds down */
    return __atomic_exchange_n(&backoff->err, err, __ATOMIC_RELAXED) != err;
}
