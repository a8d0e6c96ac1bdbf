/* rwlock.h - a read-write lock that prefers writers, whichever C library is used.
 *
 * Under load, some worker always holds the read lock, so a lock that prefers readers would starve the writer. glibc has
 * an attribute that prefers writers, but musl has none. Therefore a writer first takes a mutex, and readers that arrive
 * meanwhile wait for that mutex. Without a writer, this costs a reader one extra load from memory.
 */
#ifndef WN_RWLOCK_H
#define WN_RWLOCK_H

#include <pthread.h>
#include <stdbool.h>

typedef struct wn_rwlock {
    pthread_rwlock_t rwlock;
    pthread_mutex_t writer; /* held by the writer, from before it waits for `rwlock` until it unlocks */
    bool has_writer;        /* atomic; a writer holds the mutex */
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

/* Take the read lock. It is not recursive: a thread must not take it twice. */
static inline void wn_rdlock(wn_rwlock *lock)
{
    if (__atomic_load_n(&lock->has_writer, __ATOMIC_RELAXED)) {
        pthread_mutex_lock(&lock->writer);
        pthread_mutex_unlock(&lock->writer);
    }
    pthread_rwlock_rdlock(&lock->rwlock);
}

static inline void wn_rdunlock(wn_rwlock *lock) { pthread_rwlock_unlock(&lock->rwlock); }

/* Take the write lock: block new readers, and wait for the current ones. The same thread must call wn_wrunlock. */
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
