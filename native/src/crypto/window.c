/* window.c - detects replayed datagrams by recording their sequence numbers (docs/protocol/sleeve.md#replay-window).
 *
 * Sequence numbers are divided into windows of 2^20. There are two bitmaps, for the current window and the previous
 * one. Each bitmap is an array of pointers to pages, and a page is allocated when its first bit is set. So a quiet
 * connection needs one page instead of 256 KiB.
 *
 * After a handover, the new process does not have the bitmaps of its predecessor. It therefore refuses all numbers up
 * to the highest that the predecessor accepted.
 */
#include <stdlib.h>

#include "session.h"

#define PAGE_BITS 14u
#define PAGE_BYTES ((1u << PAGE_BITS) / 8u)
#define PAGES (1u << (WN_WINDOW_BITS - PAGE_BITS))

typedef struct bitmap {
    uint8_t *pages[PAGES];
} bitmap;

struct wn_window {
    uint64_t current;
    uint64_t floor; /* lower numbers count as used */
    uint64_t next;  /* one more than the highest accepted number */
    bitmap maps[2]; /* indexed by the parity of the window's number */
    size_t pages;
};

wn_window *wn_window_new(void) { return calloc(1, sizeof(wn_window)); }

static void clear_bitmap(wn_window *window, bitmap *map)
{
    for (uint32_t i = 0; i < PAGES; i++) {
        if (map->pages[i])
            window->pages--;
        free(map->pages[i]);
        map->pages[i] = NULL;
    }
}

void wn_window_free(wn_window *window)
{
    if (!window)
        return;
    clear_bitmap(window, &window->maps[0]);
    clear_bitmap(window, &window->maps[1]);
    free(window);
}

static uint8_t **page_of(wn_window *window, uint64_t sequence)
{
    return &window->maps[sequence >> WN_WINDOW_BITS & 1u].pages[(sequence >> PAGE_BITS) % PAGES];
}

/* Return the page for a sequence number on the slow path: advance the window and allocate the page as needed. Return
 * NULL if the number is too old or there is no memory. The caller then drops the datagram rather than risk a replay. */
__attribute__((noinline)) static uint8_t *provide_page(wn_window *window, uint64_t sequence)
{
    const uint64_t number = sequence >> WN_WINDOW_BITS;
    const int64_t ahead = (int64_t)(number - window->current);
    if (ahead < -1)
        return NULL;
    if (ahead > 0) {
        clear_bitmap(window, &window->maps[~window->current & 1u]);
        if (ahead > 1)
            clear_bitmap(window, &window->maps[window->current & 1u]);
        window->current = number;
    }
    uint8_t **page = page_of(window, sequence);
    if (!*page && (*page = calloc(1, PAGE_BYTES)))
        window->pages++;
    return *page;
}

int wn_window_accept(wn_window *window, uint64_t sequence)
{
    if (sequence < window->floor)
        return 0;
    uint8_t *page = sequence >> WN_WINDOW_BITS == window->current ? *page_of(window, sequence) : NULL;
    if (!page && !(page = provide_page(window, sequence)))
        return 0;
    uint8_t *byte = &page[sequence / 8 % PAGE_BYTES];
    const uint8_t bit = (uint8_t)(1u << sequence % 8);
    if (*byte & bit)
        return 0;
    *byte |= bit;
    if (sequence >= window->next)
        window->next = sequence + 1;
    return 1;
}

uint64_t wn_window_next(const wn_window *window) { return window->next; }

void wn_window_resume(wn_window *window, uint64_t next)
{
    if (next > window->floor)
        window->floor = next;
    if (next > window->next)
        window->next = next;
}

uint64_t wn_window_current(const wn_window *window) { return window->current; }

size_t wn_window_bytes(const wn_window *window) { return sizeof *window + window->pages * PAGE_BYTES; }
