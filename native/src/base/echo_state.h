/* echo_state.h - the datapath's state about the liveness and loss of links. The code is in echoes/.
 *
 * A link is one overlay (sleeve or VXLAN) to one peer, and belongs to that peer's forwarder. A periodic tick evaluates
 * each link and sends its echo requests. A witness is a third neighbour that both ends of a lossy link probe, to find
 * out whether a detour would be better. Ref: docs/protocol/echoes.md.
 */
#ifndef WN_ECHO_STATE_H
#define WN_ECHO_STATE_H

#include "batch.h"

#define WN_RTT_SAMPLES 5u
#define WN_ECHOES_IN_FLIGHT 16u
#define WN_WITNESSES 16u

/* The bits of a mask that records what has happened on a link since the last tick. */
enum {
    WN_SIGN_SENT = 1,      /* frames were sent */
    WN_SIGN_RESPONSE = 2,  /* an echo response has arrived */
    WN_SIGN_SUSPECT = 4,   /* another router has found the peer silent, or the peer has found us silent */
    WN_SIGN_HEARD = 8,     /* the peer reports that it receives our frames */
    WN_SIGN_MISSED = 16,   /* the peer reports that it receives nothing from us */
    WN_SIGN_PAUSE = 32,    /* the peer has announced a pause */
    WN_SIGN_EXCUSED = 64,  /* responses are missing for a known reason */
    WN_SIGN_MEASURE = 128, /* more samples of the loss are needed */
};

typedef struct wn_detector { /* The state of the silence detection for one link; see echoes/detector.c. */
    uint8_t state;           /* WN_LINK_ */
    uint8_t flaps;           /* number of recent transitions to WN_LINK_SILENT */
    bool in_demand;          /* frames were sent since the last request */
    bool suspected;
    uint32_t tries;     /* number of requests since the last response */
    uint32_t waited_ms; /* time since the first of these requests, without this router's own pauses */
    uint32_t rtt_ms;    /* round-trip time of the last response */
    uint32_t peak_ms;   /* the longest recent round-trip time */
    uint32_t silences;
    uint64_t ticked_ms, asked_ms, held_until_ms, calm_since_ms;
} wn_detector;

typedef struct wn_loss {                    /* The state of the loss estimate for one link; see echoes/loss.c. */
    uint32_t asked_ms[WN_ECHOES_IN_FLIGHT]; /* ring buffer with the send times of the unanswered requests */
    uint32_t asked, settled;
    uint32_t overdue; /* number of requests that have timed out since the last response */
    uint32_t samples; /* number of valid bits in `history` */
    uint64_t history; /* a bit for each recent echo; 1: lost */
    uint32_t points;  /* cumulative sum that indicates a lossy link */
    uint32_t credit;  /* cumulative sum that indicates a link without loss */
    uint64_t losing_since_ms;
    bool is_suspect; /* the link is lossy, or may soon be judged so */
    bool is_lossy;
} wn_loss;

/* A score for the overload of this host, which rises with each late tick. */
typedef struct wn_overload {
    uint32_t score_ms;
    uint64_t ticked_ms;
} wn_overload;

typedef struct wn_link {
    uint8_t signs; /* atomic; WN_SIGN_ */
    bool watched;
    bool given_up; /* atomic; the link is silent or held down */
    bool is_left;  /* the link is bypassed, since it is lossy and a detour is better */
    uint64_t rx_frames, receiving_until_ms, missed_until_ms, detour_until_ms, responded_ms;
    wn_detector detector;
    wn_loss loss;
} wn_link;

/* The liveness state of one forwarder. */
typedef struct wn_liveness {
    uint64_t uid; /* atomic; the UID in the echoes of this forwarder */
    wn_link links[WN_OVERLAYS];
    bool is_transit;
    uint32_t last_us, longest_us; /* atomic; the last round-trip time, and the longest since the last tick */
    uint32_t samples_us[WN_RTT_SAMPLES];
    uint32_t n_samples;
    bool is_rtt_settled; /* the last sample is close to the median */
    uint32_t responses;  /* atomic; number of responses on the sleeve since the last tick */
    uint32_t base_us;    /* the round-trip time without queuing delay */
    uint32_t witness;    /* atomic; the witness that the peer named since the last tick (echoes/witnesses.c); 0: none */
    uint8_t next_witness;
    bool says_idle, peer_says_idle; /* the idle flags of our last request and of the peer's (atomic) */
    bool is_idle;                   /* both idle flags were set at the last tick */
    bool has_sent_long;             /* atomic; see wn_link_take_long */
    bool is_long_reported;
    uint32_t frames, frames_per_s; /* frames on both links in both directions, in this second and in the previous one */
    uint64_t used_ms;              /* time of the last tick that saw frames */
    uint64_t paused_until_ms;
    uint64_t tx_frames, kernel_tx_frames, kernel_responses, kernel_heard; /* the counters at the last tick */
    uint64_t taken_kernel_frames;
} wn_liveness;

/* The liveness state that all forwarders share. */
typedef struct wn_echoes {
    uint64_t watched[WN_FORWARDERS_MAX / 64]; /* a bit for each forwarder that may have a watched link */
    uint64_t clock_us;                        /* a simulated time; 0: use the monotonic clock */
    wn_overload overload;
    uint64_t used_ms;                 /* time of the last tick that saw frames on any link */
    uint16_t witnesses[WN_WITNESSES]; /* the forwarders of the witnesses, by ascending tag */
    uint32_t n_witnesses;
} wn_echoes;

/* Set WN_SIGN_ bits of a link. Any thread may call this, and it is cheap enough to call for each frame. */
static inline void wn_link_note(wn_link *link, uint8_t signs)
{
    if (signs & ~__atomic_load_n(&link->signs, __ATOMIC_RELAXED))
        __atomic_fetch_or(&link->signs, signs, __ATOMIC_RELEASE);
}

/* Record that a frame is sent on a forwarder's sleeve. Any thread may call this. */
static inline void wn_link_note_sent(wn_liveness *live, uint32_t frame_len)
{
    wn_link_note(&live->links[WN_BY_SLEEVE], WN_SIGN_SENT);
    if (!__atomic_load_n(&live->has_sent_long, __ATOMIC_RELAXED) && frame_len > WN_LONG_FRAME_LEN)
        __atomic_store_n(&live->has_sent_long, true, __ATOMIC_RELAXED);
}

#endif
