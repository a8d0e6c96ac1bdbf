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

    CAPTURED_FRAMES = (
        "captured_frames",
        "frames that the router read from its bridge port; a GSO super-frame counts once",
    )
    CAPTURED_BYTES = (
        "captured_bytes",
        "bytes of the frames that the router read from its bridge port",
    )
    DELIVERED_FRAMES = (
        "delivered_frames",
        "frames that the router wrote to its bridge port, counted before coalescing",
    )
    DELIVERED_BYTES = (
        "delivered_bytes",
        "bytes of the frames that the router wrote to its bridge port",
    )
    SENT_DATAGRAMS = ("sent_datagrams", "datagrams that the router sent to other peers")
    SENT_FRAMES = ("sent_frames", "frames in the datagrams that the router sent to other peers")
    SENT_BYTES = (
        "sent_bytes",
        "UDP payload bytes of the datagrams that the router sent to other peers",
    )
    RECEIVED_DATAGRAMS = (
        "received_datagrams",
        "datagrams that the router received on its UDP (sleeve) port",
    )
    RECEIVED_FRAMES = (
        "received_frames",
        "frames in the datagrams that the router received from known peers",
    )
    RECEIVED_BYTES = (
        "received_bytes",
        "UDP payload bytes of the datagrams that the router received",
    )
    RELAYED_FRAMES = (
        "relayed_frames",
        "frames that the router received from one peer and forwarded to another",
    )
    FLOODED_FRAMES = (
        "flooded_frames",
        "copies of broadcast, multicast and unknown unicast frames that were flooded to peers",
    )
    FLOODED_REQUESTS = (
        "flooded_requests",
        (
            "ARP requests and neighbour solicitations that were flooded although the "
            "network is above --flood-limit"
        ),
    )
    DIRECTED_FRAMES = (
        "directed_frames",
        "copies of ARP requests and neighbour solicitations that were sent only to selected hosts",
    )
    CONTAINED_FRAMES = (
        "contained_frames",
        "broadcast and multicast frames that were not forwarded because no receiver needs them",
    )
    DUPLICATE_FRAMES = (
        "duplicate_frames",
        "duplicates of flooded frames that were not delivered; they occur while routes change",
    )
    MAC_ANSWERS = (
        "mac_answers",
        (
            "reverse ARP frames that were sent so that a peer learns that a "
            "MAC address is on this host"
        ),
    )
    FRAGMENTED_FRAMES = ("fragmented_frames", "IPv4 packets that the router fragmented")
    COALESCED_FRAMES = (
        "coalesced_frames",
        "received frames that the router coalesced into GSO super-frames",
    )
    TOO_BIG_ANSWERS = (
        "too_big_answers",
        "ICMP Fragmentation Needed and ICMPv6 Packet Too Big errors sent to containers",
    )
    SPECIAL_FRAMES = (
        "special_frames",
        "control frames received from other routers, such as heartbeats and path MTU probes",
    )
    KEYS_RENEWED = (
        "keys_renewed",
        "renewals of the keys that encrypt the datagrams of connections and direct paths",
    )
    KEYS_EXPIRED = (
        "keys_expired",
        "encryption keys for datagrams that expired because they were not renewed in time",
    )
    FDB_LEARNED = ("fdb_learned", "MAC addresses that the router added to its forwarding database")
    FDB_MOVED = ("fdb_moved", "times that a known MAC address moved to another peer")
    FDB_FULL = (
        "fdb_full",
        "MAC addresses that were not learned because the forwarding database was full",
    )
    FDB_EXPIRED = ("fdb_expired", "MAC addresses that aged out of the router's forwarding database")
    REFUSED_SEGMENTS = (
        "refused_segments",
        "UDP GSO batches that the kernel refused; their datagrams were sent one by one",
    )
    REFUSED_JOINS = (
        "refused_joins",
        (
            "GSO super-frames that the router's bridge port refused; their "
            "frames were written one by one"
        ),
    )
    SOCKET_ERRORS = (
        "socket_errors",
        "errors on the router's UDP (sleeve) sockets, after which the sockets were reopened",
    )
    DIRECT_BATCHES = (
        "direct_batches",
        "batches of frames that the router's worker threads read from the bridge port or a socket",
    )
    DIRECT_HANDOFFS = (
        "direct_handoffs",
        (
            "batches from which worker threads passed events, such as heartbeats, "
            "to the router's event loop"
        ),
    )
    PIPELINE_BATCHES = (
        "pipeline_batches",
        (
            "batches of frames that the router's event loop read and processed, "
            "instead of a worker thread"
        ),
    )
    CONGESTION_MARKS = (
        "congestion_marks",
        "frames marked with ECN Congestion Experienced because their flow's queue did not drain",
    )
    DROP_SHORT_FRAME = ("drop_short_frame", "frame that is shorter than an Ethernet header")
    DROP_REMOTE_SOURCE = (
        "drop_remote_source",
        (
            "frame from the local bridge whose source MAC address is at another peer, as when a "
            "delivered frame comes back"
        ),
    )
    DROP_STP = (
        "drop_stp",
        "spanning tree frame (to 01:80:c2:00:00:00), which is never forwarded to peers",
    )
    DROP_LOCAL_DESTINATION = (
        "drop_local_destination",
        "frame from the local bridge whose destination is on that same bridge",
    )
    DROP_FLOOD_LIMIT = (
        "drop_flood_limit",
        (
            "ARP request or neighbour solicitation for an address whose host is unknown, above "
            "the rate limit for floods"
        ),
    )
    DROP_BAD_DIRECTED = (
        "drop_bad_directed",
        (
            "frame that a peer sent to selected hosts instead of flooding it, but that is "
            "neither ARP nor IP multicast"
        ),
    )
    DROP_STALE_FLOOD = (
        "drop_stale_flood",
        "flooded frame from a peer that may have waited while the router was frozen",
    )
    DROP_PING = (
        "drop_ping",
        "frame of weft ping that is malformed, misdirected, or above the rate limit",
    )
    DROP_NO_ROUTE = ("drop_no_route", "frame for a peer to which the router has no route")
    DROP_NO_ADDRESS = ("drop_no_address", "frame whose next hop has no known underlay address")
    DROP_TOO_BIG = (
        "drop_too_big",
        (
            "packet that exceeds the path's MTU and must not be fragmented; "
            "its sender got an ICMP error"
        ),
    )
    DROP_TOO_BIG_FLOODED = (
        "drop_too_big_flooded",
        "copy of a flooded packet that exceeds one path's MTU and must not be fragmented",
    )
    DROP_FRAME_TOO_LONG = ("drop_frame_too_long", "frame that is too long for any datagram")
    DROP_BAD_OFFLOAD = (
        "drop_bad_offload",
        "frame from the local bridge whose offload header is wrong or missing",
    )
    DROP_BAD_FRAGMENT = (
        "drop_bad_fragment",
        "packet that needed fragmentation, but could not be fragmented",
    )
    DROP_SHORT_DATAGRAM = (
        "drop_short_datagram",
        "datagram that is too short to contain the sending peer's name",
    )
    DROP_UNKNOWN_SENDER = (
        "drop_unknown_sender",
        "datagram from a peer name or address to which this node is not connected",
    )
    DROP_WRONG_ADDRESS = (
        "drop_wrong_address",
        (
            "unencrypted frame that names a connected peer as its sender, but "
            "came from another address"
        ),
    )
    DROP_TRUNCATED_RECORD = (
        "drop_truncated_record",
        "encapsulated frame whose stated length runs past the end of its datagram",
    )
    DROP_TRAILING_BYTES = ("drop_trailing_bytes", "extra bytes after the last frame in a datagram")
    DROP_UNKNOWN_PEER = (
        "drop_unknown_peer",
        "received frame whose source or destination peer is unknown",
    )
    DROP_OWN_SOURCE = (
        "drop_own_source",
        "received frame whose source peer is this node, which indicates a forwarding loop",
    )
    DROP_STRAY_SPECIAL = (
        "drop_stray_special",
        "control frame, such as a heartbeat, that was not meant for this router",
    )
    DROP_SPECIAL_FLOOD = (
        "drop_special_flood",
        "control frame, such as a heartbeat, above the rate limit for control frames",
    )
    DROP_BATCH_FULL = (
        "drop_batch_full",
        "frame or datagram that did not fit into the router's buffers for one batch",
    )
    DROP_PATH_MTU = (
        "drop_path_mtu",
        "datagram that the kernel refused to send because it exceeds the path MTU",
    )
    DROP_SEND_ERROR = (
        "drop_send_error",
        "datagram that the kernel refused to send for a reason other than the path MTU",
    )
    DROP_PORT_DOWN = (
        "drop_port_down",
        "frame that was not delivered because the router's bridge port is down",
    )
    DROP_PORT_BUSY = (
        "drop_port_busy",
        "frame that was not delivered to the bridge because the kernel had no buffer for it",
    )
    DROP_PORT_REFUSED = (
        "drop_port_refused",
        "frame that was not delivered because the router's bridge port rejected its format",
    )
    DROP_PEER_BUSY = (
        "drop_peer_busy",
        "frame that was not sent because the send queue towards its next hop was full",
    )
    DROP_QUEUE_DELAY = (
        "drop_queue_delay",
        (
            "frame of a flow whose queue did not drain; such drops slow a bulk sender "
            "down, and are not a fault"
        ),
    )
    DROP_QUEUE_FULL = (
        "drop_queue_full",
        "frame dropped from one of the longest flow queues because the router's queues were full",
    )
    DROP_OVERLOAD = (
        "drop_overload",
        (
            "datagram, GRO batch or stray fragment that was dropped because the router's "
            "worker threads were overloaded"
        ),
    )
    DROP_DECRYPT = (
        "drop_decrypt",
        "datagram that failed authentication because it was altered or encrypted with another key",
    )
    DROP_REPLAY = (
        "drop_replay",
        "authentic datagram that is a replay, or older than the replay window",
    )
    DROP_PLAIN_ON_ENCRYPTED = (
        "drop_plain_on_encrypted",
        "unencrypted datagram from a peer whose connection is encrypted",
    )
    DROP_NONCE_EXHAUSTED = (
        "drop_nonce_exhausted",
        "frame that was not sent because the encryption key has no unused nonce left",
    )
    DROP_KEY_CHANGED = (
        "drop_key_changed",
        (
            "frame that was not sent because the next hop's encryption key changed "
            "while the frame was queued"
        ),
    )
    DROP_SOCKET_BUFFER = (
        "drop_socket_buffer",
        "datagram that the kernel dropped because the router's socket receive buffer was full",
    )


#: Exported names in the order of the C enum: index ``i`` is counter ``i`` of the native code.
COUNTER_NAMES: Final[tuple[str, ...]] = tuple(counter.value for counter in Counter)

#: The counters of frames and datagrams that were dropped, one for each reason.
DROP_REASONS: Final[frozenset[Counter]] = frozenset(
    counter for counter in Counter if counter.value.startswith("drop_")
)
