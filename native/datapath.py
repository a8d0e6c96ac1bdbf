"""This module wraps the main objects of the C data path: batches, routing tables and the datapath.

Each wrapper owns its C memory and frees it. The attribute ``c`` is the raw pointer, which the
pipeline's stages pass to C in one call for each batch. The methods in this module do not forward
frames; they configure the datapath and read its state.

Ref: native/include/weft_datapath.h.
"""

from __future__ import annotations

import ipaddress
import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import msgspec

from weftnet.base.ip import unpack
from weftnet.native import ffi, lib

VNET_LEN: Final = 10
_MAPPED: Final = bytes(10) + b"\xff\xff"
#: The layout of ``wn_fdb_entry``. Unpacking it is much faster than reading each field through cffi.
_FDB_ENTRY: Final = struct.Struct("6sHI")


class Event(msgspec.Struct, frozen=True):
    """An event that the C code reports to Python, such as a heartbeat or a send error.

    The fields are those of ``wn_event``, except that ``addr`` is text.
    """

    kind: int
    special: int
    all_zero: bool
    forwarder: int
    addr: str
    port: int
    frame_len: int
    err: int
    uid: int
    by_esp: bool = False
    body: int = 0
    renewal: bytes = b""
    by_stream: bool = False


class ForwarderStats(msgspec.Struct, frozen=True):
    """The counters and settings of a forwarder, which sends the datagrams for one neighbour."""

    tx_frames: int
    tx_datagrams: int
    tx_bytes: int
    rx_frames: int
    rx_datagrams: int
    rx_bytes: int
    mtu: int
    addr: str
    port: int
    #: The errno with which the kernel refused UDP GSO; 0 if the kernel accepts UDP GSO.
    segments_err: int = 0
    #: Source address and time of the last frame that named this neighbour as its sender, but came
    #: from a different address.
    wrong_addr: str = ""
    wrong_addr_s: int = 0


class Batch:
    """The memory for one batch of frames and datagrams; only one thread at a time may use it."""

    __slots__ = ("c", "more_frames", "more_relay")

    def __init__(self) -> None:
        handle = lib.wn_batch_new()
        if handle == ffi.NULL:
            raise MemoryError("no memory for a batch")
        self.c: Any = ffi.gc(handle, lib.wn_batch_free)
        #: True if the last decapsulation ran out of room (WN_MORE), and must be called again.
        self.more_frames = False
        #: True if the last encapsulation ran out of room, and must be called again.
        self.more_relay = False

    def reset(self) -> None:
        """Remove all contents."""
        lib.wn_batch_reset(self.c)
        self.more_frames = self.more_relay = False

    @property
    def errno(self) -> int:
        """The errno of the last failed system call for this batch."""
        return int(lib.wn_batch_errno(self.c))

    def redirect(self, addr: str, port: int, ttl: int = 0) -> None:
        """Address the batch's outgoing datagrams to ``addr`` instead of their forwarder's address.

        A ``ttl`` of 0 selects the socket's default.
        """
        lib.wn_batch_redirect(self.c, addr_to_c(addr), port, ttl)

    def events(self) -> list[Event]:
        """Return copies of all events."""
        out = []
        event = ffi.new("wn_event *")
        for index in range(lib.wn_batch_events(self.c)):
            lib.wn_batch_event(self.c, index, event)
            out.append(
                Event(
                    kind=event.kind,
                    special=event.special,
                    all_zero=bool(event.all_zero),
                    forwarder=event.forwarder,
                    addr=addr_from_c(event.addr),
                    port=event.port,
                    frame_len=event.frame_len,
                    err=event.err,
                    uid=event.uid,
                    by_esp=bool(event.by_esp),
                    body=event.body,
                    by_stream=bool(event.by_stream),
                    renewal=bytes(event.renewal) if event.renewal[0] else b"",
                )
            )
        return out


class Tables:
    """A new set of peer and route tables, which takes effect with :meth:`Datapath.swap`."""

    __slots__ = ("c",)

    def __init__(self, n_peers: int, ourself: int, broadcast_hops: int) -> None:
        handle = lib.wn_tables_new(n_peers, ourself, broadcast_hops)
        if handle == ffi.NULL:
            raise ValueError(f"no tables for {n_peers} peers")
        self.c: Any = ffi.gc(handle, lib.wn_tables_free)

    def set_peer(self, peer: int, name: bytes) -> None:
        """Set the name of the peer with this index."""
        _check(lib.wn_tables_set_peer(self.c, peer, name), "peer")

    def set_neighbour(self, peer: int, forwarder: int, *, overlaps: bool = False) -> None:
        """Assign a neighbour's forwarder, and accept datagrams that name the neighbour as sender.

        ``overlaps`` means that, after a change of routes, the neighbour floods on both the old and
        the new broadcast tree and suppresses the duplicates (native/src/floods/duplicates.c).
        """
        _check(lib.wn_tables_set_neighbour(self.c, peer, forwarder), "neighbour")
        if overlaps:
            lib.wn_tables_set_overlaps(self.c, peer)

    def set_u_turn(self, peer: int, forwarder: int) -> None:
        """Set the alternate next hop for frames to ``peer`` that arrive from its usual next hop."""
        _check(lib.wn_tables_set_u_turn(self.c, peer, forwarder), "U-turn")

    def set_unicast(self, peer: int, forwarder: int) -> None:
        """Set the next hop for frames to the peer."""
        _check(lib.wn_tables_set_unicast(self.c, peer, forwarder), "unicast route")

    def set_parent(self, source: int, forwarder: int) -> None:
        """Forward the floods of the peer ``source`` only if they arrive through this forwarder."""
        _check(lib.wn_tables_set_parent(self.c, source, forwarder), "parent")

    def set_broadcast(self, source: int, forwarders: Sequence[int]) -> None:
        """Set the next hops for frames that the peer ``source`` floods."""
        hops = ffi.new("uint16_t[]", list(forwarders))
        _check(
            lib.wn_tables_set_broadcast(self.c, source, hops, len(forwarders)), "broadcast route"
        )


class Datapath:
    """The shared state of forwarding: the FDB, the current tables, the forwarders and the counters.

    The FDB (forwarding database) maps MAC addresses to peers. This class is thread-safe.
    """

    __slots__ = ("c",)

    def __init__(self) -> None:
        handle = lib.wn_datapath_new()
        if handle == ffi.NULL:
            raise MemoryError("no memory for a datapath")
        self.c: Any = ffi.gc(handle, lib.wn_datapath_free)

    @contextmanager
    def held(self) -> Iterator[None]:
        """Pause the workers, so that no frame sees a half-applied change."""
        lib.wn_workers_hold(self.c)
        try:
            yield
        finally:
            lib.wn_workers_release(self.c)

    def swap(self, tables: Tables) -> None:
        """Apply new tables; the caller must not use them afterwards."""
        handle = tables.c
        tables.c = ffi.NULL
        ffi.gc(handle, None)  # The datapath owns the tables now, and will free them.
        lib.wn_datapath_swap(self.c, handle)

    def set_forwarder(self, forwarder: int, peer: int, name: bytes, addr: str, port: int) -> None:
        """Set up a forwarder for a peer. ``addr`` is "" while the peer's address is unknown."""
        _check(
            lib.wn_forwarder_set(self.c, forwarder, peer, name, addr_to_c(addr), port), "forwarder"
        )

    def set_source(self, forwarder: int, addr: str, *, only: bool = False) -> None:
        """Set the source address of datagrams to a neighbour; with "", the kernel chooses.

        The kernel also chooses while the host does not have ``addr``, unless ``only`` is set.
        """
        _check(lib.wn_forwarder_set_source(self.c, forwarder, addr_to_c(addr), only), "forwarder")

    def set_vxlan(self, forwarder: int, addr: str) -> None:
        """Set the address from which a neighbour's VXLAN datagrams come; "" for none."""
        _check(lib.wn_forwarder_set_vxlan(self.c, forwarder, addr_to_c(addr)), "forwarder")

    def set_mtu(
        self,
        forwarder: int,
        mtu: int,
        overhead: int = lib.WN_OVERHEAD_PLAIN,
        *,
        stack_frag: bool = False,
    ) -> None:
        """Set the overlay MTU of a forwarder, which is the length of the longest inner IP packet.

        ``overhead`` is the number of bytes that encapsulation adds over IPv4; pass this value for
        an IPv6 underlay too. ``stack_frag`` means that the underlay passes IP fragments.
        """
        _check(lib.wn_forwarder_set_mtu(self.c, forwarder, mtu, overhead, stack_frag), "mtu")

    def set_port_mtu(self, mtu: int) -> None:
        """Set the length of the longest IP packet that the bridge accepts; 0 for no limit."""
        lib.wn_datapath_set_port_mtu(self.c, mtu)

    def forget_former(self, forwarder: int) -> None:
        """Stop accepting the key or VNI of the connection or path that this forwarder replaced."""
        _check(lib.wn_forwarder_forget_former(self.c, forwarder), "forwarder")

    def clear_forwarder(self, forwarder: int) -> None:
        """Free a forwarder's slot; the current tables must not refer to it."""
        _check(lib.wn_forwarder_clear(self.c, forwarder), "forwarder")

    def forwarder_stats(self, forwarder: int) -> ForwarderStats:
        """Return the counters and settings of a forwarder."""
        out = ffi.new("wn_forwarder_stats *")
        _check(lib.wn_forwarder_get_stats(self.c, forwarder, out), "forwarder")
        return ForwarderStats(
            out.tx_frames,
            out.tx_datagrams,
            out.tx_bytes,
            out.rx_frames,
            out.rx_datagrams,
            out.rx_bytes,
            out.mtu,
            addr_from_c(out.addr),
            out.port,
            out.segments_err,
            addr_from_c(out.wrong_addr),
            out.wrong_addr_s,
        )

    @property
    def refused_gso_types(self) -> int:
        """The GSO types (WN_COALESCE_) that the bridge port refused and has not accepted since."""
        return int(lib.wn_datapath_refused_gso_types(self.c))

    def counters(self) -> list[int]:
        """Return all counters in the order of weft_counters.h."""
        out = ffi.new("uint64_t[]", lib.WN_C__COUNT)
        lib.wn_datapath_counters(self.c, out)
        return list(out)

    def count(self, counter: int, amount: int) -> None:
        """Add to a counter for an event that only Python sees."""
        lib.wn_datapath_count(self.c, counter, amount)

    def fdb_entries(self, max_entries: int) -> tuple[list[tuple[bytes, int, int]], int]:
        """Return up to ``max_entries`` FDB entries, and the total number of entries in the FDB.

        An entry consists of a MAC address, a peer index and the time in seconds when it was seen.
        """
        entries = ffi.new("wn_fdb_entry[]", max(max_entries, 1))
        total = ffi.new("size_t *")
        count = lib.wn_datapath_fdb_dump(self.c, entries, max_entries, total)
        packed = ffi.buffer(entries, count * _FDB_ENTRY.size)
        return list(_FDB_ENTRY.iter_unpack(packed)), int(total[0])

    def fill_fdb(self, entries: Iterable[tuple[bytes, int]], now_s: int) -> None:
        """Add entries (MAC, peer index) to the FDB; for benchmarks and tests."""
        fdb = lib.wn_datapath_fdb(self.c)
        for mac, peer in entries:
            lib.wn_fdb_learn_remote(fdb, mac, peer, now_s)


def addr_to_c(addr: str) -> Any:
    """Convert an IPv4 or IPv6 address to a pointer to a ``wn_addr``; "" gives an unset address.

    Raises:
        ValueError: the text is not an IP address.
    """
    parsed = ipaddress.ip_address(addr or "::")
    packed = b"" if parsed.is_unspecified else _MAPPED[: 16 - len(parsed.packed)] + parsed.packed
    return ffi.new("wn_addr *", [packed])


def addr_from_c(addr: Any) -> str:
    """Return a ``wn_addr`` as text; "" if the address is unset."""
    packed = bytes(addr.bytes)
    return unpack(packed.removeprefix(_MAPPED)) if any(packed) else ""


def _check(code: int, what: str) -> None:
    if code < 0:
        raise ValueError(f"datapath refused {what}: code {code}")
