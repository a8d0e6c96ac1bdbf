/* pool.c - blocks in a few sizes, with a count of their owners.
 *
 * malloc would give the pages of each burst back to the kernel, and fault them in for the next. Here the block that was
 * released last is used first, while it is still in the cache.
 */
#include "pool.h"

#include <stdlib.h>

#define BLOCK_MIN 256u

struct wn_block {
    wn_block *next;
    uint32_t owners;
    uint32_t size_class;
    _Alignas(16) uint8_t memory[];
};

static size_t size_of(uint32_t size_class)
{
    return size_class + 1 < WN_POOL_CLASSES ? BLOCK_MIN << size_class : WN_BLOCK_MAX;
}

static wn_block *block_of(void *memory) { return (wn_block *)memory - 1; }

void *wn_pool_allocate(wn_pool *pool, size_t bytes)
{
    uint32_t size_class = 0;
    if (bytes > WN_BLOCK_MAX)
        return NULL;
    while (size_of(size_class) < bytes)
        size_class++;
    pthread_mutex_lock(&pool->lock);
    wn_block *block = pool->free[size_class];
    if (block) {
        pool->free[size_class] = block->next;
        __atomic_store_n(&pool->bytes, pool->bytes - size_of(size_class), __ATOMIC_RELAXED);
    }
    pthread_mutex_unlock(&pool->lock);
    if (!block && !(block = malloc(sizeof *block + size_of(size_class))))
        return NULL;
    *block = (wn_block){.owners = 1, .size_class = size_class};
    return block->memory;
}

void wn_pool_share(void *memory) { block_of(memory)->owners++; }

void wn_pool_release(wn_pool *pool, void *memory)
{
    wn_block *block = block_of(memory);
    pthread_mutex_lock(&pool->lock);
    const bool is_free = --block->owners == 0, is_kept = is_free && pool->bytes < pool->limit;
    if (is_kept) {
        block->next = pool->free[block->size_class];
        pool->free[block->size_class] = block;
        __atomic_store_n(&pool->bytes, pool->bytes + size_of(block->size_class), __ATOMIC_RELAXED);
    }
    pthread_mutex_unlock(&pool->lock);
    if (is_free && !is_kept)
        free(block);
}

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
