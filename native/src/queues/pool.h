/* pool.h - memory for the flow queues, which any thread may allocate and release. */
#ifndef WN_POOL_H
#define WN_POOL_H

#include "base/datapath.h"

#define WN_POOL_CLASSES 9u
/* The longest block: a super-frame in segments, each with headers and a descriptor. */
#define WN_BLOCK_MAX (72u * 1024u)

typedef struct wn_block wn_block;
typedef struct wn_pool {
    pthread_mutex_t lock;
    wn_block *free[WN_POOL_CLASSES];
    size_t limit; /* of the bytes in the free lists */
    size_t bytes; /* atomic outside the lock */
} wn_pool;

/* Return memory with one owner, the caller; NULL if there is none. */
void *wn_pool_allocate(wn_pool *pool, size_t bytes);
/* The same for several blocks, under one lock; return the number that there was memory for. */
uint32_t wn_pool_allocate_many(wn_pool *pool, size_t bytes, uint8_t **memory, uint32_t count);
/* Add an owner to memory that no other thread knows yet. */
void wn_pool_share(void *memory);
void wn_pool_release(wn_pool *pool, void *memory);
void wn_pool_release_many(wn_pool *pool, uint8_t *const *memory, uint32_t count);
/* Give the free blocks back to the C library. */
void wn_pool_empty(wn_pool *pool);

#endif
