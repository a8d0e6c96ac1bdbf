"""Creates the veth pair by which ``weft attach-bridge`` joins another bridge to the overlay's.

:mod:`weftnet.host.lans.joined_lans` then watches the pair for loops.

Ref: docs/reference/host.md#names, docs/protocol/packet-filter.md#joined-bridges.
"""

from __future__ import annotations

import errno
import hashlib
import time
from typing import Final

from weftnet.base.errors import CaptureError, NetlinkError
from weftnet.linux import link_requests as req
from weftnet.linux import uapi
from weftnet.linux.errors import BridgeMissingError
from weftnet.linux.interface_names import check_ifname
from weftnet.linux.link_requests import BridgeOption, PortOption
from weftnet.linux.links import Link, find_link, read_link
from weftnet.linux.rtnetlink import Request, RouteSocket
from weftnet.linux.settings.interfaces import guard_host_end

OUR_END: Final = "vethwebl"
THEIR_END: Final = "vethwebg"
#: States of a bridge port. A port is blocked by setting it to LISTENING, because that is the only
#: non-forwarding state that the kernel keeps when another port changes.
LISTENING: Final = uapi.BR_STATE_LISTENING
FORWARDING: Final = uapi.BR_STATE_FORWARDING
#: Maximum wait for the bridge to see a port's carrier. The kernel normally takes at most a second.
_CARRIER_S: Final = 5.0
_SUFFIX_LEN: Final = 7
_OURS: Final = "weft launch creates it, --weave-bridge names another"
_THEIRS: Final = "name a bridge of this host"


def type_of_bridge(bridge: str) -> str:
    """Return the type of the network's bridge, which is always "bridge".

    Raises:
        BridgeMissingError: the bridge does not exist.
    """
    with RouteSocket() as host:
        _bridge(host, bridge, _OURS)
    return "bridge"


def without_forward_delay(index: int, bridge: str) -> Request:
    """Return the request that keeps the kernel from switching a LISTENING port to FORWARDING.

    Send it before the port comes up. The port's timer starts at that moment, and a later change of
    the delay does not stop the timer.
    """
    return req.set_bridge(index, bridge, BridgeOption.FORWARD_DELAY, 0)


def join_bridges(bridge: str, other: str, *, blocked: bool = False) -> str:
    """Join ``other`` to ``bridge`` if they are not joined yet; return the port on ``bridge``.

    With ``blocked``, a new port forwards nothing until the running node has tested it for loops.
    Without ``blocked``, the port forwards at once. If the port then makes a loop, the broadcast
    storm slows the node down, so that it takes longer to detect the loop.

    Raises:
        BridgeMissingError: one of the bridges does not exist, or ``other`` is down.
        CaptureError: the connection would make a loop.
        NetlinkError: the kernel refused.
    """
    check_ifname(bridge)
    check_ifname(other)
    suffix = (
        other
        if len(other) <= _SUFFIX_LEN
        else hashlib.sha256(other.encode()).hexdigest()[:_SUFFIX_LEN]
    )
    names = (OUR_END + suffix, THEIR_END + suffix)
    with RouteSocket() as host:
        ours, theirs = _bridge(host, bridge, _OURS), _bridge(host, other, _THEIRS)
        if ours.index == theirs.index:
            raise CaptureError("join", other, "it is the network's own bridge")
        if not theirs.up:
            raise BridgeMissingError("join", other, "it is down; bring it up first", errno.ENETDOWN)
        ports = [read_link(each) for each in host.one(req.list_links(master=theirs.index)).found]
        others = [
            port.name for port in ports if port.name.startswith("vethwe") and port.name not in names
        ]
        if others:
            raise CaptureError(
                "join", other, f"{others[0]} joins it to a network already; that makes a loop"
            )
        pair = find_link(host, names[0])
        if pair is not None and pair.bridge not in (0, ours.index):
            raise CaptureError("join", other, f"{pair.name} joins it to another network")
        if pair is None:
            mtu = min(ours.mtu, theirs.mtu)
            host.one(req.make_veth_pair(*names, mtu=mtu))
        # The kernel refuses a delay of 0 with ERANGE while spanning tree is on.
        host.one(without_forward_delay(ours.index, bridge), errno.ERANGE)
        try:
            port = _plug(host, names[0], ours)
            if blocked and pair is None and ours.up:
                _block(host, port, names[1])
            _plug(host, names[1], theirs)
        except BaseException:
            if (made := find_link(host, names[0])) is not None:
                host.one(req.delete_link(made.index, made.name), errno.ENODEV)
            raise
    return names[0]


def _bridge(host: RouteSocket, name: str, remedy: str) -> Link:
    found = find_link(host, name)
    if found is None or found.kind != "bridge":
        raise BridgeMissingError("use", name, f"no such bridge; {remedy}", errno.ENODEV)
    return found


def _plug(host: RouteSocket, name: str, bridge: Link) -> Link:
    link = find_link(host, name)
    if link is None:
        raise BridgeMissingError("use", name, "no such interface", errno.ENODEV)
    if link.bridge != bridge.index:
        host.one(req.join(link.index, name, bridge.index))
    guard_host_end(name)
    if not link.up:
        host.one(req.set_up(link.index, name))
    return link


def _block(host: RouteSocket, port: Link, far_end: str) -> None:
    """Set a port to LISTENING before its far end is put on a bridge.

    The kernel sets a port's state only if the port has a carrier, so bring the far end up first.
    """
    guard_host_end(far_end)
    host.one(req.set_up(port.peer_index, far_end))
    deadline = time.monotonic() + _CARRIER_S
    while True:
        try:
            # EBUSY: spanning tree runs, and blocks the port itself
            host.one(
                req.set_port(port.index, port.name, {PortOption.STATE: LISTENING}), errno.EBUSY
            )
            return
        except NetlinkError as err:
            if err.errno != errno.ENETDOWN or time.monotonic() > deadline:
                raise
        time.sleep(0.01)
