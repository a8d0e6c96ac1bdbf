/* echo_state.h - what the datapath keeps about the liveness of links; see the directory echoes. */
#ifndef WN_ECHO_STATE_H
#define WN_ECHO_STATE_H

#include "batch.h"

#define WN_RTT_SAMPLES 5u

/* What has happened on a link since the last tick, a mask. */
enum {
    WN_SIGN_SENT = 1,     /* frames were sent */
    WN_SIGN_RESPONSE = 2, /* an echo response has arrived */
    WN_SIGN_SUSPECT = 4,  /* another router has found the peer silent, or the peer has found us silent */
    WN_SIGN_HEARD = 8,    /* the peer says that it receives our frames */
    WN_SIGN_MISSED = 16,  /* the peer says that it receives nothing */
    WN_SIGN_PAUSE = 32,   /* the peer says that it pauses */
    WN_SIGN_EXCUSED = 64, /* responses are missing for a known reason */
};

typedef struct wn_detector {
    uint8_t state;  /* WN_LINK_ */
    uint8_t flaps;  /* recent verdicts */
    bool in_demand; /* frames were sent since the last request */
    bool suspected;
    uint32_t tries;     /* requests since the last response */
    uint32_t waited_ms; /* since the first of them, without our own pauses */
    uint32_t rtt_ms;    /* of the last response */
    uint32_t peak_ms;   /* the longest recent round trip */
    uint32_t silences;
    uint64_t ticked_ms, asked_ms, held_until_ms, calm_since_ms;
} wn_detector;

/* How overloaded this host is, judged by its late ticks. */
typedef struct wn_overload {
    uint32_t score_ms;
    uint64_t ticked_ms;
} wn_overload;

typedef struct wn_link {
    uint8_t signs; /* atomic; WN_SIGN_ */
    bool watched;
    bool given_up; /* atomic; silent or held */
    uint64_t rx_frames, receiving_until_ms, missed_until_ms;
    wn_detector detector;
} wn_link;

/* The part of a forwarder. */
typedef struct wn_liveness {
    uint64_t uid; /* atomic */
    wn_link links[WN_OVERLAYS];
    bool is_transit;
    uint32_t last_us, longest_us; /* atomic; round trips since the last tick */
    uint32_t samples_us[WN_RTT_SAMPLES];
    uint32_t n_samples;
    bool is_rtt_settled; /* the median agrees with the last sample */
    uint64_t paused_until_ms;
    uint64_t kernel_tx_frames, kernel_responses, kernel_heard; /* at the last tick */
} wn_liveness;

/* The part of the datapath. */
typedef struct wn_echoes {
    uint64_t watched[WN_FORWARDERS_MAX / 64]; /* a bit for each forwarder that may have a watched link */
    uint64_t clock_us;                        /* 0: the monotonic clock */
    wn_overload overload;
} wn_echoes;

/* Note signs, from any thread. This is cheap enough for each frame. */
static inline void wn_link_note(wn_link *link, uint8_t signs)
{
    if (signs & ~__atomic_load_n(&link->signs, __ATOMIC_RELAXED))
        __atomic_fetch_or(&link->signs, signs, __ATOMIC_RELEASE);
}

#endif
