"""Words the likely cause of a failed ``weft ping``, together with a remedy. Sans-IO.

:mod:`weftnet.control.ping.session` gathers the evidence, and chooses which function to call.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from weftnet.base.ip import Address
from weftnet.base.names import PeerName
from weftnet.contract.advice import check_host
from weftnet.contract.members import by_name
from weftnet.contract.overlays import VXLAN_PORT_STEP
from weftnet.contract.status import LOSS_REMEDY
from weftnet.control.membership.mesh_warnings import SAME_PASSWORD
from weftnet.control.ping.network import Network
from weftnet.control.ping.results import Cause, Code
from weftnet.control.ping.targets import Container
from weftnet.mesh.connection.close_reason import DialError

SEE_LOG: Final = "see 'weft status' and the node's log"


def gone(network: Network, label: str, addresses: Sequence[Address], name: str = "") -> Cause:
    """Explain a host that is not in the topology. ``name`` is its peer name, if that is known."""
    member = by_name(network.view.members.members if network.view.members else ()).get(name)
    if member and member.role.is_former:
        return Cause(Code.PEER_GONE, f"{label} is {member.role}", "see 'weft members'")
    if any(str(each) in network.other_passwords for each in addresses):
        text = f"{label} and this node do not have the same password"
        return Cause(Code.PASSWORD_MISMATCH, text, SAME_PASSWORD)
    error = next((network.unconnected[one] for one in addresses if one in network.unconnected), "")
    return Cause(
        Code.PEER_GONE,
        f"{label} is not connected to the network{f' ({error})' if error else ''}",
        check_host(network.view.port, has_refused=error is DialError.REFUSED),
    )


def silent(network: Network, peer: PeerName, *, by_tcp_too: bool) -> Cause:
    """Explain a peer that is in the topology but does not reply, when nothing more is known."""
    what = "responds neither to frames nor over TCP" if by_tcp_too else "does not reply"
    return Cause(
        Code.PEER_SILENT,
        f"{network.label(peer)} {what}: its host or node is down, or cut off",
        f"check that its node runs, and that UDP port {_port(network, peer)} is open on both "
        "hosts: run 'weft doctor' on each",
    )


def router_down(network: Network, peer: PeerName) -> Cause:
    """Explain a peer whose control process responds, but whose router process does not."""
    label = network.label(peer)
    text = f"{label} responds over TCP, but its router process is down or hangs"
    return Cause(Code.PEER_ROUTER_DOWN, text, f"{SEE_LOG} on {label}")


def udp_blocked(network: Network, peer: PeerName, *, arrive: bool, come_back: bool) -> Cause:
    """Explain a link on which UDP may be blocked in one or both directions.

    ``arrive`` is true if our datagrams reach the peer, and ``come_back`` if the peer's reach us.
    """
    label, port = network.label(peer), _port(network, peer)
    if arrive and come_back:
        return frames_lost(network, peer)
    if arrive:
        text = f"UDP is blocked one way: datagrams reach {label}, but none come back"
        remedy = f"open UDP port {network.view.port} from {label} to this host"
    elif come_back:
        text = f"UDP is blocked one way: datagrams come from {label}, but none reach it"
        remedy = f"open UDP port {port} from this host to {label}"
    else:
        text = f"{label} responds over TCP, but no UDP datagrams arrive at either end"
        remedy = f"open UDP port {port} between the hosts, in both directions"
    return Cause(Code.UDP_BLOCKED, text, remedy)


def detour(network: Network, peer: PeerName) -> str:
    """Return the note on a neighbour whose frames are relayed, or go over TCP."""
    remedy = f"open UDP port {_port(network, peer)} in both directions"
    return f"UDP does not pass between the two hosts; for a faster path, {remedy}"


def lossy(network: Network, peer: PeerName) -> Cause | None:
    """Explain a link that the router has found lossy. Return None if the link is not lossy."""
    if (link := network.links.get(peer)) is None or not link.lossy:
        return None
    share = f"{link.loss:.0%} of its" if link.loss else "many"
    text = f"the link to {network.label(peer)} loses {share} packets"
    return Cause(Code.FRAMES_LOST, text, LOSS_REMEDY)


def frames_lost(network: Network, peer: PeerName) -> Cause:
    """Explain lost probes on a route that has since been seen to work."""
    return Cause(
        Code.FRAMES_LOST,
        f"the route to {network.label(peer)} is lossy or slow, or has just changed",
        "try again with a larger --count or --timeout",
    )


def vxlan_blocked(network: Network, peer: PeerName) -> Cause:
    """Explain a peer that replies only by sleeve, while frames take the fast path."""
    return Cause(
        Code.UDP_BLOCKED,
        f"{network.label(peer)} replies by sleeve, but not by fastdp, which frames take now",
        f"open UDP port {_port(network, peer) + VXLAN_PORT_STEP} between the hosts",
    )


def relay_silent(network: Network, peer: PeerName, relay: PeerName) -> Cause:
    """Explain a route whose relay does not reply."""
    label = network.label(relay)
    text = f"frames for {network.label(peer)} are relayed by {label}, which does not reply"
    return Cause(Code.RELAY_SILENT, text, f"run 'weft ping {relay if '(' in label else label}'")


def no_route(network: Network, peer: PeerName) -> Cause:
    """Explain a peer whose frames are lost on a link between two other peers."""
    label, relays = network.label(peer), ", ".join(map(network.label, network.relays(peer)))
    where = f"are lost on the route via {relays}" if relays else "have no working route"
    remedy = (
        f"run 'weft ping --all' on {label}, and check that UDP port {_port(network, peer)} is open"
    )
    return Cause(Code.NO_ROUTE, f"{label} is connected, but frames for it {where}", remedy)


def container_silent(network: Network, target: Container, *, host_replies: bool) -> Cause:
    """Explain an overlay address that does not respond."""
    if target.host is None:
        return Cause(
            Code.UNKNOWN_TARGET,
            f"no peer has the address {target.address}, and no container responds to it",
            "see 'weft status peers'; to add a host to the network, run 'weft connect'",
        )
    host = "this host" if target.host == network.ourself else network.label(target.host)
    text = f"no container on {host} responds to {target.address}"
    if host_replies:
        text = f"{host} replies, but no container there responds to {target.address}"
    remedy = f"check that it runs, with its interface up; see 'weft ps' and 'weft audit' on {host}"
    return Cause(Code.CONTAINER_SILENT, text, remedy)


def black_hole(network: Network, peer: PeerName, lost: int, passed: int | None) -> Cause:
    """Explain a route that silently drops packets of ``lost`` bytes, but not of ``passed``."""
    label = network.label(peer)
    text = (
        f"MTU black hole: packets of {lost} bytes between this host and {label} are silently lost"
    )
    if passed is None:
        return Cause(Code.MTU_BLACK_HOLE, text, "ping this peer alone to find the size that passes")
    return Cause(
        Code.MTU_BLACK_HOLE,
        f"{text}, while those of {passed} bytes pass",
        "if the routers have not adapted within a minute, let the underlay pass ICMP "
        f'"fragmentation needed", or {network.view.remedies.set_mtu(passed)} on all nodes',
    )


def _port(network: Network, peer: PeerName) -> int:
    return (network.infos[peer].port if peer in network.infos else 0) or network.view.port
