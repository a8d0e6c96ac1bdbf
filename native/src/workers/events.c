/* events.c - passes the events of the workers' batches to Python through a queue, so that no frame waits for Python. */
#include <sys/eventfd.h>

#include "workers.h"

/* Limit for send errors in the queue. Every job may cause some, and they must leave room for heartbeats. */
#define ERRORS_MAX (WN_PENDING_EVENTS / 4)
#define REPEATS_SEARCHED 32u

static wn_event *at(wn_events *events, uint32_t index)
{
    return &events->items[(events->first + index) % WN_PENDING_EVENTS];
}

static bool is_repeated(wn_events *events, const wn_event *error)
{
    for (uint32_t i = events->count; i > 0 && events->count - i < REPEATS_SEARCHED; i--) {
        const wn_event *other = at(events, i - 1);
        if (other->kind == error->kind && other->forwarder == error->forwarder && other->err == error->err &&
            other->frame_len == error->frame_len)
            return true;
    }
    return false;
}

void wn_events_add(wn_workers *workers, wn_batch *batch)
{
    wn_events *events = &workers->events;
    if (!batch->n_events)
        return;
    pthread_mutex_lock(&events->lock);
    const bool was_empty = events->count == 0;
    for (const wn_event *event = batch->events; event < batch->events + batch->n_events; event++) {
        const bool is_special = event->kind == WN_EVENT_SPECIAL;
        if (is_special ? events->count < WN_PENDING_EVENTS : events->count < ERRORS_MAX && !is_repeated(events, event))
            *at(events, events->count++) = *event;
        else if (is_special)
            wn_count(workers->dp, WN_C_DROP_SPECIAL_FLOOD, 1);
    }
    pthread_mutex_unlock(&events->lock);
    batch->n_events = 0;
    wn_count(workers->dp, WN_C_DIRECT_HANDOFFS, 1);
    if (was_empty)
        eventfd_write(events->fd, 1);
}

int wn_workers_fd(const wn_workers *workers) { return workers->events.fd; }

int wn_workers_take_events(wn_workers *workers, wn_batch *batch)
{
    wn_events *events = &workers->events;
    wn_batch_reset(batch);
    pthread_mutex_lock(&events->lock);
    for (; events->count > 0 && batch->n_events < WN_EVENTS; events->count--) {
        wn_batch_add_event(batch, at(events, 0));
        events->first++;
    }
    if (events->count)
        eventfd_write(events->fd, 1);
    else
        events->first = 0; /* restart at the beginning, so that the later pages stay untouched */
    pthread_mutex_unlock(&events->lock);
    return (int)batch->n_events;
}
