/* pool.c - a pool of reference-counted blocks in a few size classes.
 *
 * malloc would return the pages of each burst to the kernel, and fault them in again for the next burst. The pool
 * instead reuses the most recently released block first, which is still in the CPU cache.
 */
#include "pool.h"

#include <stdlib.h>

#define BLOCK_MIN 256u

struct wn_block {
    wn_block *next;
    uint32_t refs;
    uint32_t size_class;
    _Alignas(16) uint8_t memory[];
};

static size_t size_of(uint32_t size_class)
{
    return size_class + 1 < WN_POOL_CLASSES ? BLOCK_MIN << size_class : WN_BLOCK_MAX;
}

static wn_block *block_of(void *memory) { return (wn_block *)memory - 1; }

uint32_t wn_pool_allocate_many(wn_pool *pool, size_t bytes, uint8_t **memory, uint32_t count)
{
    uint32_t size_class = 0, got = 0;
    if (bytes > WN_BLOCK_MAX)
        return 0;
    while (size_of(size_class) < bytes)
        size_class++;
    const wn_block fresh = {.refs = 1, .size_class = size_class};
    wn_block *block = NULL;
    pthread_mutex_lock(&pool->lock);
    for (; got < count && (block = pool->free[size_class]); got++) {
        pool->free[size_class] = block->next;
        *block = fresh;
        memory[got] = block->memory;
    }
    __atomic_store_n(&pool->bytes, pool->bytes - got * size_of(size_class), __ATOMIC_RELAXED);
    pthread_mutex_unlock(&pool->lock);
    for (; got < count && (block = malloc(sizeof *block + size_of(size_class))); got++) {
        *block = fresh;
        memory[got] = block->memory;
    }
    return got;
}

void *wn_pool_allocate(wn_pool *pool, size_t bytes)
{
    uint8_t *memory = NULL;
    wn_pool_allocate_many(pool, bytes, &memory, 1);
    return memory;
}

void wn_pool_ref(void *memory) { block_of(memory)->refs++; }

void wn_pool_release_many(wn_pool *pool, uint8_t *const *memory, uint32_t count)
{
    wn_block *surplus = NULL;
    if (count == 0)
        return;
    pthread_mutex_lock(&pool->lock);
    size_t bytes = pool->bytes;
    while (count > 0) { /* in reverse, so that the next allocation gets the blocks in the same order */
        wn_block *block = block_of(memory[--count]);
        if (--block->refs > 0)
            continue;
        const bool is_kept = bytes < pool->limit;
        wn_block **list = is_kept ? &pool->free[block->size_class] : &surplus;
        block->next = *list;
        *list = block;
        bytes += is_kept ? size_of(block->size_class) : 0;
    }
    __atomic_store_n(&pool->bytes, bytes, __ATOMIC_RELAXED);
    pthread_mutex_unlock(&pool->lock);
    for (wn_block *block; (block = surplus); free(block))
        surplus = block->next;
}

void wn_pool_release(wn_pool *pool, void *memory) { wn_pool_release_many(pool, &(uint8_t *){memory}, 1); }

void wn_pool_empty(wn_pool *pool)
{
    pthread_mutex_lock(&pool->lock);
    for (uint32_t i = 0; i < WN_POOL_CLASSES; i++) {
        for (wn_block *block; (block = pool->free[i]); free(block))
            pool->free[i] = block->next;
    }
    __atomic_store_n(&pool->bytes, 0, __ATOMIC_RELAXED);
    pthread_mutex_unlock(&pool->lock);
}
