/* inject.h - adds injects to a batch. An inject is one write to the bridge port: a virtio header and a frame. */
#ifndef WN_INJECT_H
#define WN_INJECT_H

#include "base/batch.h"

static inline void wn_put_iov(wn_batch *batch, void *base, size_t len)
{
    batch->iovs[batch->n_iovs++] = (struct iovec){.iov_base = base, .iov_len = len};
}

static inline wn_inject *wn_inject_new(wn_batch *batch, uint32_t frames)
{
    wn_inject *inject = &batch->injects[batch->n_injects++];
    *inject = (wn_inject){.iov = batch->n_iovs, .frames = frames, .first = -1};
    wn_put_iov(batch, &inject->vnet, WN_VNET_LEN);
    return inject;
}

/* Add an inject for one unchanged frame. Return false if the batch has no room. */
static inline bool wn_inject_frame(wn_batch *batch, const wn_frame *frame)
{
    if (batch->n_injects == WN_FRAMES || batch->n_iovs + 2 > WN_IOVS)
        return false;
    wn_inject *inject = wn_inject_new(batch, 1);
    wn_put_iov(batch, frame->data, frame->len);
    inject->n_iov = 2;
    inject->len = frame->len;
    return true;
}

/* Add an inject for a frame in two parts. The caller has checked that the batch has room. */
static inline void wn_inject_parts(wn_batch *batch, uint8_t *head, uint32_t head_len, const uint8_t *tail,
                                   uint32_t tail_len)
{
    wn_inject *inject = wn_inject_new(batch, 1);
    wn_put_iov(batch, head, head_len);
    wn_put_iov(batch, (uint8_t *)(uintptr_t)tail, tail_len);
    inject->n_iov = 3;
    inject->len = head_len + tail_len;
}

#endif
