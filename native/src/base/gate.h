/* gate.h - a read-write lock that prefers its writer, with any C library.
 *
 * Under load some worker always holds the gate, so a lock that prefers readers never admits the
 * writer. glibc has an attribute for that, and musl has none. Here a writer takes a mutex first, and readers that
 * arrive meanwhile queue at that mutex. Without a writer, a reader pays one load more.
 */
#ifndef WN_GATE_H
#define WN_GATE_H

#include <pthread.h>
#include <stdbool.h>

typedef struct wn_gate {
    pthread_rwlock_t lock;
    pthread_mutex_t turn; /* held by the writer, from before it waits until it is done */
    bool closing;         /* atomic; a writer holds turn */
} wn_gate;

static inline void wn_gate_init(wn_gate *gate)
{
    pthread_rwlock_init(&gate->lock, NULL);
    pthread_mutex_init(&gate->turn, NULL);
    gate->closing = false;
}

static inline void wn_gate_destroy(wn_gate *gate)
{
    pthread_mutex_destroy(&gate->turn);
    pthread_rwlock_destroy(&gate->lock);
}

/* Enter as one of many readers. A reader must not enter twice. */
static inline void wn_gate_enter(wn_gate *gate)
{
    if (__atomic_load_n(&gate->closing, __ATOMIC_RELAXED)) {
        pthread_mutex_lock(&gate->turn);
        pthread_mutex_unlock(&gate->turn);
    }
    pthread_rwlock_rdlock(&gate->lock);
}

static inline void wn_gate_leave(wn_gate *gate) { pthread_rwlock_unlock(&gate->lock); }

/* Keep new readers out, and wait for those inside. The same thread opens the gate again. */
static inline void wn_gate_close(wn_gate *gate)
{
    pthread_mutex_lock(&gate->turn);
    __atomic_store_n(&gate->closing, true, __ATOMIC_SEQ_CST);
    pthread_rwlock_wrlock(&gate->lock);
}

static inline void wn_gate_open(wn_gate *gate)
{
    __atomic_store_n(&gate->closing, false, __ATOMIC_RELAXED);
    pthread_rwlock_unlock(&gate->lock);
    pthread_mutex_unlock(&gate->turn);
}

#endif
