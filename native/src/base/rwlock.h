/* rwlock.h - a read-write lock that prefers its writer, with any C library.
 *
 * Under load some worker always holds the gate, so a lock that prefers readers never admits the
 * writer. glibc has an attribute for that, and musl has none. Here a writer takes a mutex first, and readers that
 * arrive meanwhile queue at that mutex. Without a writer, a reader pays one load more.
 */
#ifndef WN_RWLOCK_H
#define WN_RWLOCK_H

#include <pthread.h>
#include <stdbool.h>

typedef struct wn_rwlock {
    pthread_rwlock_t rwlock;
    pthread_mutex_t writer; /* held by the writer, from before it waits until it is done */
    bool has_writer;        /* atomic; a writer holds writer */
} wn_rwlock;

static inline void wn_rwlock_init(wn_rwlock *lock)
{
    pthread_rwlock_init(&lock->rwlock, NULL);
    pthread_mutex_init(&lock->writer, NULL);
    lock->has_writer = false;
}

static inline void wn_rwlock_destroy(wn_rwlock *lock)
{
    pthread_mutex_destroy(&lock->writer);
    pthread_rwlock_destroy(&lock->rwlock);
}

/* Enter as one of many readers. A reader must not enter twice. */
static inline void wn_rdlock(wn_rwlock *lock)
{
    if (__atomic_load_n(&lock->has_writer, __ATOMIC_RELAXED)) {
        pthread_mutex_lock(&lock->writer);
        pthread_mutex_unlock(&lock->writer);
    }
    pthread_rwlock_rdlock(&lock->rwlock);
}

static inline void wn_rdunlock(wn_rwlock *lock) { pthread_rwlock_unlock(&lock->rwlock); }

/* Keep new readers out, and wait for those inside. The same thread opens the gate again. */
static inline void wn_wrlock(wn_rwlock *lock)
{
    pthread_mutex_lock(&lock->writer);
    __atomic_store_n(&lock->has_writer, true, __ATOMIC_SEQ_CST);
    pthread_rwlock_wrlock(&lock->rwlock);
}

static inline void wn_wrunlock(wn_rwlock *lock)
{
    __atomic_store_n(&lock->has_writer, false, __ATOMIC_RELAXED);
    pthread_rwlock_unlock(&lock->rwlock);
    pthread_mutex_unlock(&lock->writer);
}

#endif
