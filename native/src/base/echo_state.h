/* echo_state.h - what the datapath keeps about the liveness of links; see the directory echoes. */
#ifndef WN_ECHO_STATE_H
#define WN_ECHO_STATE_H

#include "batch.h"

#define WN_RTT_SAMPLES 5u
#define WN_ECHOES_IN_FLIGHT 16u
#define WN_WITNESSES 16u

/* What has happened on a link since the last tick, a mask. */
enum {
    WN_SIGN_SENT = 1,      /* frames were sent */
    WN_SIGN_RESPONSE = 2,  /* an echo response has arrived */
    WN_SIGN_SUSPECT = 4,   /* another router has found the peer silent, or the peer has found us silent */
    WN_SIGN_HEARD = 8,     /* the peer says that it receives our frames */
    WN_SIGN_MISSED = 16,   /* the peer says that it receives nothing */
    WN_SIGN_PAUSE = 32,    /* the peer says that it pauses */
    WN_SIGN_EXCUSED = 64,  /* responses are missing for a known reason */
    WN_SIGN_MEASURE = 128, /* more samples of the loss are needed */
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

typedef struct wn_loss {
    uint32_t asked_ms[WN_ECHOES_IN_FLIGHT]; /* a ring of the requests that wait, from `settled` to `asked` */
    uint32_t asked, settled;
    uint32_t overdue; /* requests that have waited too long since the last response */
    uint32_t samples; /* valid bits of `history` */
    uint64_t history; /* a bit for each recent echo; 1: lost */
    uint32_t points;  /* the evidence that the link is lossy */
    uint32_t credit;  /* the evidence that it is clean */
    uint64_t losing_since_ms;
    bool is_suspect; /* it may soon be lossy, or is */
    bool is_lossy;
} wn_loss;

/* How overloaded this host is, judged by its late ticks. */
typedef struct wn_overload {
    uint32_t score_ms;
    uint64_t ticked_ms;
} wn_overload;

typedef struct wn_link {
    uint8_t signs; /* atomic; WN_SIGN_ */
    bool watched;
    bool given_up; /* atomic; silent or held */
    bool is_left;  /* it is lossy, and has a better detour */
    uint64_t rx_frames, receiving_until_ms, missed_until_ms, detour_until_ms, responded_ms;
    wn_detector detector;
    wn_loss loss;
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
    uint32_t responses;  /* atomic; on the sleeve since the last tick */
    uint32_t base_us;    /* the round trip without a queue */
    uint32_t witness;    /* atomic; the tag that the peer has sent since the last tick, 0: none */
    uint8_t next_witness;
    bool says_idle, peer_says_idle; /* the flag of the last request; the peer's is atomic */
    bool is_idle;                   /* both, at the last tick */
    bool has_sent_long;             /* atomic; see wn_link_take_long */
    bool is_long_reported;
    uint32_t frames, frames_per_s; /* on both links and in both directions: in this second, and in the previous one */
    uint64_t used_ms;              /* the last tick with frames */
    uint64_t paused_until_ms;
    uint64_t tx_frames, kernel_tx_frames, kernel_responses, kernel_heard; /* at the last tick */
    uint64_t taken_kernel_frames;
} wn_liveness;

/* The part of the datapath. */
typedef struct wn_echoes {
    uint64_t watched[WN_FORWARDERS_MAX / 64]; /* a bit for each forwarder that may have a watched link */
    uint64_t clock_us;                        /* 0: the monotonic clock */
    wn_overload overload;
    uint64_t used_ms;                 /* the last tick with frames on any link */
    uint16_t witnesses[WN_WITNESSES]; /* forwarders, by ascending tag */
    uint32_t n_witnesses;
} wn_echoes;

/* Note signs, from any thread. This is cheap enough for each frame. */
static inline void wn_link_note(wn_link *link, uint8_t signs)
{
    if (signs & ~__atomic_load_n(&link->signs, __ATOMIC_RELAXED))
        __atomic_fetch_or(&link->signs, signs, __ATOMIC_RELEASE);
}

/* Note a frame for a forwarder's sleeve, from any thread. */
static inline void wn_link_note_sent(wn_liveness *live, uint32_t frame_len)
{
    wn_link_note(&live->links[WN_BY_SLEEVE], WN_SIGN_SENT);
    if (!__atomic_load_n(&live->has_sent_long, __ATOMIC_RELAXED) && frame_len > WN_LONG_FRAME_LEN)
        __atomic_store_n(&live->has_sent_long, true, __ATOMIC_RELAXED);
}

#endif
