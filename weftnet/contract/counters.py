"""Lists the counters of the data path, with their exported names, in the order of the C header.

A test keeps this list equal to ``native/include/weft_counters.h``. Names that begin with ``drop_``
are reasons for which a frame or datagram was dropped.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, Self


class Counter(StrEnum):
    """A counter. Its value is the exported name, and ``meaning`` explains it to users."""

    meaning: str

    def __new__(cls, value: str, meaning: str) -> Self:  # noqa: D102
        member = str.__new__(cls, value)
        member._value_ = value
        member.meaning = meaning
        return member

    CAPTURED_FRAMES = "captured_frames", "frames read from the bridge port (a super-frame is one)"
    CAPTURED_BYTES = "captured_bytes", "bytes of these frames"
    DELIVERED_FRAMES = (
        "delivered_frames",
        "frames written to the bridge port (each frame of a super-frame counts)",
    )
    DELIVERED_BYTES = "delivered_bytes", "bytes of these frames"
    SENT_DATAGRAMS = "sent_datagrams", "datagrams handed to the kernel for other peers"
    SENT_FRAMES = "sent_frames", "frames inside these datagrams"
    SENT_BYTES = "sent_bytes", "UDP payload bytes of these datagrams"
    RECEIVED_DATAGRAMS = "received_datagrams", "datagrams that arrived on the sleeve port"
    RECEIVED_FRAMES = "received_frames", "frames found in datagrams of known peers"
    RECEIVED_BYTES = "received_bytes", "UDP payload bytes that arrived"
    RELAYED_FRAMES = "relayed_frames", "received frames passed on to another peer"
    FLOODED_FRAMES = "flooded_frames", "copies made for broadcast, multicast and unknown unicast"
    FLOODED_REQUESTS = (
        "flooded_requests",
        "ARP requests and neighbour solicitations flooded in a network above --flood-limit",
    )
    DIRECTED_FRAMES = (
        "directed_frames",
        "copies of ARP, neighbour discovery and multicast sent only to the hosts concerned",
    )
    CONTAINED_FRAMES = (
        "contained_frames",
        "frames for a group that were not passed on, since nobody there needs them",
    )
    DUPLICATE_FRAMES = "duplicate_frames", "second copies of floods, suppressed while routes change"
    MAC_ANSWERS = "mac_answers", "reverse ARP frames that told a sender where its destination is"
    FRAGMENTED_FRAMES = "fragmented_frames", "IPv4 frames fragmented by this router"
    COALESCED_FRAMES = "coalesced_frames", "received frames coalesced into super-frames"
    TOO_BIG_ANSWERS = "too_big_answers", "ICMP and ICMPv6 too-big messages sent to containers"
    SPECIAL_FRAMES = "special_frames", "heartbeats, fragmentation tests and PMTU probes received"
    KEYS_RENEWED = "keys_renewed", "datagram keys of connections and direct paths that were renewed"
    KEYS_EXPIRED = "keys_expired", "datagram keys that expired, since no renewal completed"
    FDB_LEARNED = "fdb_learned", "MAC addresses learned for the first time"
    FDB_MOVED = "fdb_moved", "MAC addresses that moved to another peer"
    FDB_FULL = "fdb_full", "MAC addresses not learned because the table was full"
    FDB_EXPIRED = "fdb_expired", "MAC addresses that aged out of the table"
    REFUSED_SEGMENTS = (
        "refused_segments",
        "UDP GSO batches that the kernel refused; their datagrams were sent one by one",
    )
    REFUSED_JOINS = (
        "refused_joins",
        "super-frames that the bridge port refused; their frames were written one by one",
    )
    SOCKET_ERRORS = (
        "socket_errors",
        "errors that were pending on the sleeve socket; it was reopened",
    )
    DIRECT_BATCHES = (
        "direct_batches",
        "batches that the router's workers read from port or socket",
    )
    DIRECT_HANDOFFS = (
        "direct_handoffs",
        "batches whose events, such as heartbeats, the workers passed to the event loop",
    )
    PIPELINE_BATCHES = (
        "pipeline_batches",
        "batches that the event loop read and sent through the pipeline's channels",
    )
    CONGESTION_MARKS = (
        "congestion_marks",
        "frames that got the ECN mark CE, since the queue of their flow did not drain",
    )
    DROP_SHORT_FRAME = "drop_short_frame", "captured or received frame without an Ethernet header"
    DROP_REMOTE_SOURCE = (
        "drop_remote_source",
        "captured frame whose source MAC is known at another peer: our own injection coming back",
    )
    DROP_STP = "drop_stp", "frame to 01:80:c2:00:00:00 (spanning tree), which stays local"
    DROP_LOCAL_DESTINATION = "drop_local_destination", "captured frame for a MAC on our own bridge"
    DROP_FLOOD_LIMIT = (
        "drop_flood_limit",
        "request for an address without a known host, above the rate limit for floods",
    )
    DROP_BAD_DIRECTED = "drop_bad_directed", "directed frame that is neither ARP nor IP multicast"
    DROP_PING = "drop_ping", "frame of weft ping: malformed, misdirected, or above the rate limit"
    DROP_NO_ROUTE = "drop_no_route", "no unicast route to the peer that owns the destination"
    DROP_NO_ADDRESS = "drop_no_address", "the next hop has no known underlay address"
    DROP_TOO_BIG = (
        "drop_too_big",
        "frame with DF above the path's MTU (its sender got an ICMP error)",
    )
    DROP_TOO_BIG_FLOODED = "drop_too_big_flooded", "flooded frame with DF above one path's MTU"
    DROP_FRAME_TOO_LONG = "drop_frame_too_long", "frame too long for any datagram"
    DROP_BAD_OFFLOAD = "drop_bad_offload", "captured frame whose offload header is wrong or missing"
    DROP_BAD_FRAGMENT = "drop_bad_fragment", "frame that had to be fragmented and could not be"
    DROP_SHORT_DATAGRAM = "drop_short_datagram", "datagram too short for a sender's name"
    DROP_UNKNOWN_SENDER = (
        "drop_unknown_sender",
        "datagram from a name or address not connected to us",
    )
    DROP_WRONG_ADDRESS = (
        "drop_wrong_address",
        "unencrypted frame with a neighbour's name, from an address that is not that neighbour's",
    )
    DROP_TRUNCATED_RECORD = "drop_truncated_record", "record that runs past its datagram's end"
    DROP_TRAILING_BYTES = "drop_trailing_bytes", "extra bytes after a datagram's last record"
    DROP_UNKNOWN_PEER = "drop_unknown_peer", "record whose source or destination peer is not known"
    DROP_OWN_SOURCE = "drop_own_source", "record that names ourselves as source: a forwarding loop"
    DROP_STRAY_SPECIAL = "drop_stray_special", "special frame that was not addressed to us"
    DROP_SPECIAL_FLOOD = (
        "drop_special_flood",
        "special frame above the rate limit",
    )
    DROP_BATCH_FULL = "drop_batch_full", "no room left in the batch"
    DROP_PATH_MTU = "drop_path_mtu", "datagram refused by the kernel as larger than the path's MTU"
    DROP_SEND_ERROR = "drop_send_error", "datagram refused by the kernel for another reason"
    DROP_PORT_DOWN = "drop_port_down", "frame not delivered: the bridge port is down"
    DROP_PORT_BUSY = "drop_port_busy", "frame not delivered: the kernel had no buffer for it"
    DROP_PORT_REFUSED = (
        "drop_port_refused",
        "frame not delivered: the bridge port rejects its format",
    )
    DROP_PEER_BUSY = (
        "drop_peer_busy",
        "frame not sent: the kernel's queue towards its neighbour is full",
    )
    DROP_QUEUE_DELAY = (
        "drop_queue_delay",
        "frame of a flow whose queue did not drain; this slows a bulk sender down, and is no fault",
    )
    DROP_QUEUE_FULL = "drop_queue_full", "frame of one of the longest flow queues, which were full"
    DROP_OVERLOAD = (
        "drop_overload",
        "datagram, GRO batch or stray fragment: more arrived than the workers could take",
    )
    DROP_DECRYPT = (
        "drop_decrypt",
        "datagram that failed authentication: altered, or encrypted with another key",
    )
    DROP_REPLAY = (
        "drop_replay",
        "authentic datagram that is a replay, or older than the replay window",
    )
    DROP_PLAIN_ON_ENCRYPTED = (
        "drop_plain_on_encrypted",
        "unencrypted datagram from a neighbour with whom everything is encrypted",
    )
    DROP_NONCE_EXHAUSTED = "drop_nonce_exhausted", "frame not sent: no nonce is left under the key"
    DROP_KEY_CHANGED = (
        "drop_key_changed",
        "frame not sent: its neighbour's key changed while it was queued",
    )
    DROP_SOCKET_BUFFER = "drop_socket_buffer", "datagram lost in the kernel: socket buffer overflow"


#: Exported names in the order of the C enum: index ``i`` is counter ``i`` of the native code.
COUNTER_NAMES: Final[tuple[str, ...]] = tuple(counter.value for counter in Counter)

#: The counters of frames and datagrams that were dropped, one for each reason.
DROP_REASONS: Final[frozenset[Counter]] = frozenset(
    counter for counter in Counter if counter.value.startswith("drop_")
)
