"""This module wraps the fast path: the BPF programs that forward frames over VXLAN in the kernel.

Ref: native/include/weft_fast.h.
"""

from __future__ import annotations

import errno
import os
from typing import Any, Final, NamedTuple

import msgspec

from weftnet.base.errors import PlatformError
from weftnet.base.user_namespace import in_user_namespace
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch, Datapath, addr_to_c

SHORT_IDS: Final = lib.WN_SHORT_IDS
_STEPS: Final = {
    lib.WN_FAST_STEP_MAP: "BPF map",
    lib.WN_FAST_STEP_PROGRAM: "BPF program",
    lib.WN_FAST_STEP_MEMORY: "memory",
}


class Vnis(NamedTuple):
    """The VXLAN network identifiers (VNIs) of the datagrams from a peer and to that peer."""

    inbound: int
    outbound: int

    @classmethod
    def of_short_ids(cls, ours: int, theirs: int) -> Vnis:
        """Return the VNIs of a connection, given the short IDs (12-bit numbers) of its peers."""
        return cls(ours * SHORT_IDS + theirs, theirs * SHORT_IDS + ours)


class FastCounts(msgspec.Struct, frozen=True):
    """The numbers of frames and bytes that the kernel forwarded to and from a neighbour."""

    tx_frames: int = 0
    tx_bytes: int = 0
    rx_frames: int = 0
    rx_bytes: int = 0

    def since(self, before: FastCounts) -> FastCounts:
        """Return the increase since an earlier count."""
        return FastCounts(
            self.tx_frames - before.tx_frames,
            self.tx_bytes - before.tx_bytes,
            self.rx_frames - before.rx_frames,
            self.rx_bytes - before.rx_bytes,
        )


def load_error(step: int, code: int) -> PlatformError:
    """Return the exception for a map or a program that the kernel has refused."""
    reason = os.strerror(code)
    if code in (errno.EPERM, errno.EACCES):
        reason = (
            "permission denied; it needs CAP_BPF, CAP_PERFMON and CAP_NET_ADMIN, or root, "
            "and before Linux 5.11 CAP_SYS_RESOURCE"
        )
        if in_user_namespace():
            reason = "not permitted in a user namespace"
    return PlatformError("load", _STEPS[step], reason, code)


class FastMaps:
    """The BPF programs and maps of one router.

    Raises:
        PlatformError: the kernel refuses a program or a map.
    """

    def __init__(self) -> None:
        step, code = ffi.new("int *"), ffi.new("int *")
        handle = lib.wn_fast_new(step, code)
        if handle == ffi.NULL:
            raise load_error(step[0], code[0])
        self.c: Any = ffi.gc(handle, lib.wn_fast_free)
        #: Whether the programs can set and read a datagram's local address (Linux 6.0 and later).
        self.binds = bool(lib.wn_fast_binds(self.c))

    @property
    def hooks(self) -> tuple[int, int]:
        """The descriptors of two programs: for frames from the bridge, and from the underlay."""
        return (
            int(lib.wn_fast_hook(self.c, lib.WN_FAST_HOOK_OUT)),
            int(lib.wn_fast_hook(self.c, lib.WN_FAST_HOOK_IN)),
        )

    @property
    def guard(self) -> int:
        """The descriptor of the program for underlay interfaces; see :meth:`block_cleartext`."""
        return int(lib.wn_fast_hook(self.c, lib.WN_FAST_HOOK_GUARD))

    def block_cleartext(self, addr: str, port: int) -> None:
        """Block unencrypted VXLAN to an IPv4 address and UDP port; port 0 ends the block.

        Raises:
            PlatformError: the kernel refused.
        """
        if lib.wn_fast_guard(self.c, addr_to_c(addr), port) < 0:
            code = int(ffi.errno)
            raise PlatformError("guard", addr, os.strerror(code), code)

    def start(
        self, ourself: int, vxlan: int, port: int, upcall: int, port_mtu: int, host: str = ""
    ) -> None:
        """Start forwarding. Call this method again whenever one of its arguments changes.

        ``ourself`` is our peer index. ``vxlan``, ``port`` and ``upcall`` are the interface indices
        of the VXLAN device, the router's bridge port and the upcall TAP. If ``host`` is given and
        :attr:`binds` is true, datagrams are accepted only at that local address.

        Raises:
            PlatformError: the kernel refused.
        """
        only = addr_to_c(host if self.binds else "")
        if lib.wn_fast_start(self.c, ourself, vxlan, port, upcall, port_mtu, only) < 0:
            code = int(ffi.errno)
            raise PlatformError("start", "BPF program", os.strerror(code), code)

    def stop(self) -> None:
        """Stop forwarding in the kernel, so that all frames from the bridge go to the router."""
        lib.wn_fast_stop(self.c)

    def set_peer(
        self,
        peer: int,
        addr: str,
        vnis: Vnis,
        mtu: int,
        *,
        source: str = "",
        sealed: bool = False,
        packed: bool = True,
    ) -> None:
        """Let the kernel forward IP packets of up to ``mtu`` bytes to and from a neighbour.

        With an ``mtu`` of 0, only heartbeats pass. ``source`` is our address, and is used only if
        :attr:`binds` is true. With ``sealed``, only packets that arrived by ESP are accepted. With
        ``packed``, UDP flows of a high rate are left to the router, which packs several of their
        frames into one datagram.
        """
        ends = addr_to_c(addr), addr_to_c(source if self.binds else "")
        if lib.wn_fast_set_peer(self.c, peer, *ends, *vnis, mtu, sealed, packed) < 0:
            raise ValueError(f"no neighbour {peer} with {vnis}")

    def clear_peer(self, peer: int) -> None:
        """Stop forwarding packets to and from a neighbour."""
        self.set_peer(peer, "", Vnis(0, 0), 0)

    def set_echoes(self, uid: int, peer: int | None) -> None:
        """Let the kernel respond to echoes (liveness probes) with this connection UID.

        The kernel counts these echoes for ``peer``. If ``peer`` is None, it stops responding.
        """
        lib.wn_fast_set_echoes(self.c, uid, lib.WN_PEER_NONE if peer is None else peer)

    def counts(self, peer: int) -> FastCounts:
        """Return the counters of a peer index. They may include earlier peers with that index."""
        out = ffi.new("wn_fast_counts *")
        lib.wn_fast_get_counts(self.c, peer, out)
        return FastCounts(out.tx_frames, out.tx_bytes, out.rx_frames, out.rx_bytes)

    def set_short_id(self, short_id: int, name: bytes | None) -> None:
        """Set the name of the peer that owns a short ID; None if no peer owns it."""
        lib.wn_fast_set_short_id(self.c, short_id, ffi.NULL if name is None else name)

    def start_fdb_sync(self, datapath: Datapath) -> None:
        """Copy the FDB to the kernel now and at each change, until :meth:`stop_fdb_sync`."""
        lib.wn_datapath_set_fast(datapath.c, self.c)

    def stop_fdb_sync(self, datapath: Datapath) -> None:
        """Stop copying the FDB; call this before the maps are freed."""
        lib.wn_datapath_set_fast(datapath.c, ffi.NULL)

    def read(self, datapath: Datapath, batch: Batch, fd: int, now_s: int) -> int:
        """Read upcalls into a batch: the frames and heartbeats that the programs pass up to us.

        Return their number, or a negative error code.
        """
        return int(lib.wn_fast_read(datapath.c, self.c, batch.c, fd, now_s))
