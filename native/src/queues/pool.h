/* pool.h - the memory pool of the flow queues. Any thread may allocate and release its blocks. */
#ifndef WN_POOL_H
#define WN_POOL_H

#include "base/datapath.h"

#define WN_POOL_CLASSES 9u
/* Size of the largest block. It holds the segments of a super-frame, each with its headers and its wn_frame. */
#define WN_BLOCK_MAX (72u * 1024u)

typedef struct wn_block wn_block;
typedef struct wn_pool {
    pthread_mutex_t lock;
    wn_block *free[WN_POOL_CLASSES];
    size_t limit; /* maximum number of bytes in the free lists */
    size_t bytes; /* number of bytes in the free lists; may be read atomically without the lock */
} wn_pool;

/* Allocate a block with one reference. Return NULL if there is no memory. */
void *wn_pool_allocate(wn_pool *pool, size_t bytes);
/* Allocate up to `count` blocks, taking the lock only once. Return the number of blocks allocated. */
uint32_t wn_pool_allocate_many(wn_pool *pool, size_t bytes, uint8_t **memory, uint32_t count);
/* Add a reference to a block. The count is not atomic, so no other thread may know the block yet. */
void wn_pool_ref(void *memory);
void wn_pool_release(wn_pool *pool, void *memory);
void wn_pool_release_many(wn_pool *pool, uint8_t *const *memory, uint32_t count);
/* Return the free blocks to the C library. */
void wn_pool_empty(wn_pool *pool);

#endif
