"""The check of whether this host's firewall blocks the node's ports, inbound or outbound.

The check traces sample packets through the host's rules. The node never opens a port itself: it
only names the blocking rule and the command that opens the port.

The result is a failure if TCP is blocked for a peer that is unreachable, or if TCP is blocked
completely for all peers. Anything else is a warning, because the network still works, although it
may be slower or may work only until the next reconnect.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_address
from typing import Any, Final, Self

import msgspec

from weftnet.base.ip import Family, split_host_port
from weftnet.base.threads import run_in_thread
from weftnet.doctor.check import FAIL, OK, WARN, Check
from weftnet.doctor.port_remedies import Opening, describe, remedy
from weftnet.host.firewall import third_party
from weftnet.host.firewall.chain_analysis import Chain
from weftnet.host.firewall.chain_editors import Editor
from weftnet.host.firewall.chain_flows import ESTABLISHED, NEW
from weftnet.host.firewall.chain_packets import (
    EPHEMERAL,
    UNTRACKED,
    Packet,
    Refusal,
    Remote,
    Tracer,
)
from weftnet.host.firewall.ruleset import table_name
from weftnet.linux.addresses import list_addresses
from weftnet.linux.links import find_link_of
from weftnet.linux.listeners import udp_listeners
from weftnet.linux.packet_filter import nft
from weftnet.linux.routes import find_route
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.underlay import fit_addresses
from weftnet.options.common import DEFAULT_BRIDGE

NAME: Final = "ports"
#: Maximum number of rules that are reported, and of hosts that are named for each rule.
_NAMED_MAX: Final = 3
#: A NAT may choose any of these as the source port of a datagram.
_UNPRIVILEGED: Final = range(1024, 65536)


class Peer(msgspec.Struct, frozen=True):
    """Another host. It counts as blocked only if all its ``addresses`` are blocked.

    ``port`` is the port of that host's node. 0 means the same port as this node's.
    """

    label: str
    addresses: tuple[str, ...]
    port: int = 0
    is_reachable: bool = True
    uses_vxlan: bool = True


class NodePorts(msgspec.Struct, frozen=True):
    """The ports that a node needs, and the hosts for which it needs them.

    ``listeners`` are the ``IP:PORT`` addresses for metrics and status. ``is_running`` is false
    before the launch.
    """

    port: int
    peers: tuple[Peer, ...] = ()
    listeners: tuple[str, ...] = ()
    uses_vxlan: bool = True
    is_running: bool = False
    bridge: str = DEFAULT_BRIDGE

    @classmethod
    def of(
        cls,
        report: Mapping[str, Any] | None,
        port: int,
        listeners: Iterable[str] = (),
        bridge: str = DEFAULT_BRIDGE,
    ) -> Self:
        """Read the ports and peers from a running node's report.

        Without a report, use ``port``, which is the port of the next launch.
        """
        if not (router := (report or {}).get("Router")):
            return cls(port, listeners=tuple(listeners), bridge=bridge)
        return cls(
            router.get("Port") or port,
            tuple(_peers(router)),
            tuple(listeners),
            uses_vxlan=not router.get("Encryption"),
            is_running=True,
            bridge=bridge,
        )


def _peers(router: Mapping[str, Any]) -> Iterator[Peer]:
    """Yield each other host with its addresses.

    A neighbour has only the address of its connection to this node. Any other host has all
    addresses that are known for it.
    """
    nicks = {each["Name"]: each["NickName"] for each in router.get("Peers") or ()}
    known = defaultdict[str, list[Mapping[str, Any]]](list)
    for peer in router.get("Peers") or ():
        for link in peer.get("Connections") or ():
            known[link["Name"]].append(link)
    own = router.get("Connections") or ()
    for each in own:
        if not each.get("Name"):
            known[each.get("LikelyName") or each["Address"]].append(each)
    known.update({each["Name"]: [each] for each in own if each.get("Name")})
    known.pop(router["Name"], None)
    for name, links in known.items():
        addresses = dict.fromkeys(_address(each["Address"]) for each in links)
        dialled = (split_host_port(each["Address"])[1] for each in links if each["Outbound"])
        is_plain = not links[0].get("Encrypted", True) or not router.get("Encryption")
        yield Peer(
            nicks.get(name, ""),
            tuple(filter(None, addresses)),
            next((int(each) for each in dialled if each.isdecimal()), 0),
            name in nicks,  # the topology has only the peers that are reachable
            is_plain or links[0].get("Overlay") == "fastdp",
        )


def _address(endpoint: str) -> str:
    """Return the IP address in ``HOST:PORT``, or "" if HOST is a host name."""
    try:
        address = ip_address(split_host_port(endpoint)[0].partition("%")[0])
    except ValueError:
        return ""
    return str(getattr(address, "ipv4_mapped", None) or address)


async def examine_ports(ports: NodePorts) -> list[Check]:
    """Return checks that name the rules of this host which block the node's ports.

    Raises:
        PlatformError: the rules or the routes cannot be read.
    """
    editors = await third_party.read_host_chains()
    # The node's own table exempts VXLAN from conntrack.
    tables = {each["chain"]["table"] for each in await nft.list_chains("filter")}
    vxlan_state = NEW if ports.is_running and table_name(ports.bridge) not in tables else UNTRACKED
    found = await run_in_thread(_examine, ports, editors, vxlan_state) if editors else []
    return found or [Check(NAME, OK, "no rule of this host is known to close the node's ports")]


class _Kind(enum.Enum):
    """The packets that are traced in each direction."""

    #: A connection's first packet, the client's later packets, and the server's packets.
    SYN, TCP, REPLY = enum.auto(), enum.auto(), enum.auto()
    #: The first datagram between two routers, and the later ones.
    FIRST_UDP, UDP = enum.auto(), enum.auto()
    VXLAN = enum.auto()


class _Host(msgspec.Struct, frozen=True):
    """A peer with its addresses, and the local interface that leads to each.

    If ``peer`` is None, the object is a placeholder for any host.
    """

    peer: Peer | None
    family_remotes: tuple[tuple[Family, Remote], ...]


class _Blockage(msgspec.Struct):
    """The traffic that one rule or chain policy blocks in one direction, and the hosts affected."""

    refusal: Refusal
    is_inbound: bool
    openings: dict[Opening, None] = msgspec.field(default_factory=dict)
    hosts: dict[_Host, set[_Kind]] = msgspec.field(default_factory=dict)


class _Firewall:
    """The host's chains and interfaces. Its methods block."""

    def __init__(self, editors: Mapping[Chain, Editor], netlink: RouteSocket) -> None:
        self._tables = {chain: each.table for chain, each in editors.items()}
        self._netlink, self._names = netlink, dict[int, str]()
        self._own = {family: defaultdict[str, list[str]](list) for family in Family}
        for each in list_addresses(netlink, in_networks=True):
            if not ((ip := each.address.ip).is_loopback or (ip.version == 6 and ip.is_link_local)):
                self._own[Family.of(ip)][self._name(each.index)].append(str(ip))

    def _name(self, index: int) -> str:
        if index not in self._names:
            link = find_link_of(self._netlink, index)
            self._names[index] = link.name if link else ""
        return self._names[index]

    def locate(self, peer: Peer) -> _Host:
        """Return a peer with those of its addresses to which this host has a route."""
        remotes = (
            (Family.of(each), Remote(each, self._name(path.interface)))
            for each in peer.addresses
            if (path := find_route(each)) is not None and not path.local
        )
        return _Host(peer, tuple(remotes))

    def anyone(self, bridge: str, families: Iterable[Family] = Family) -> _Host:
        """Return a placeholder for any host behind any uplink.

        It uses the first of ``families`` in which this host has an uplink.
        """
        fit = set(fit_addresses((), bridge))
        for family in families:
            if names := [name for name, own in self._own[family].items() if fit & set(own)]:
                return _Host(None, tuple((family, Remote("", each)) for each in names))
        return _Host(None, ())

    def refusals(
        self, hosts: Sequence[_Host], packets: Iterable[Packet]
    ) -> Iterator[tuple[Packet, _Host, Refusal]]:
        """Yield packet, host and refusal if a packet is refused for every address of a host."""
        tracers = [
            Tracer(self._tables, family, remotes, self._own[family], third_party.find_in_set)
            for family in Family
            if (
                remotes := [
                    remote
                    for host in hosts
                    for remote_family, remote in host.family_remotes
                    if remote_family is family
                ]
            )
        ]
        for packet in packets:
            refused = defaultdict[Remote, list[Refusal]](list)
            for refusal in (traced for tracer in tracers for traced in tracer.trace(packet)):
                for remote in refusal.remotes:
                    refused[remote].append(refusal)
            for host in hosts if refused else ():
                remotes = [remote for _, remote in host.family_remotes]
                if remotes and all(each in refused for each in remotes):
                    yield from ((packet, host, each) for each in refused[remotes[0]])


def _examine(ports: NodePorts, editors: Mapping[Chain, Editor], vxlan_state: str) -> list[Check]:
    with RouteSocket() as netlink:
        firewall = _Firewall(editors, netlink)
        hosts = [each for each in map(firewall.locate, ports.peers) if each.family_remotes]
        blockages = _blockages(
            ports, firewall, hosts or [firewall.anyone(ports.bridge)], vxlan_state
        )
        listeners = [*_listeners(ports, firewall, editors)]
    states = [(_state(each, len(hosts)), each) for each in blockages]
    states.sort(key=lambda each: each[0] != FAIL)
    checks = [_check(state, each, editors, len(hosts)) for state, each in states[:_NAMED_MAX]]
    if more := len(states[_NAMED_MAX:]):
        detail = f"further rules that close the node's ports: {more}"
        checks.append(
            Check(NAME, WARN, detail, "correct those above, then run 'weft doctor' again")
        )
    return checks + listeners


def _blockages(
    ports: NodePorts, firewall: _Firewall, hosts: Sequence[_Host], vxlan_state: str
) -> list[_Blockage]:
    # A node that does not use the fast path has no VXLAN socket.
    has_vxlan = not ports.is_running or bool(udp_listeners(ports.port + 1))
    groups = defaultdict[tuple[int, bool], list[_Host]](list)
    for host in hosts:
        peer = host.peer or Peer("", (), uses_vxlan=ports.uses_vxlan)
        groups[peer.port or ports.port, has_vxlan and peer.uses_vxlan].append(host)
    found: dict[tuple[Chain, str, int], _Blockage] = {}
    for (port, uses_vxlan), group in groups.items():
        kinds = dict(_packets(ports, port, vxlan_state if uses_vxlan else ""))
        for packet, host, refusal in firewall.refusals(group, kinds):
            cause, (kind, opening) = refusal.cause, kinds[packet]
            key = (refusal.chain, *((cause.chain, cause.handle) if cause else ("", 0)))
            if key not in found:
                found[key] = _Blockage(refusal, packet.is_inbound)
            found[key].openings[opening] = None
            found[key].hosts.setdefault(host, set()).add(kind)
    return list(found.values())


def _packets(
    ports: NodePorts, peer_port: int, vxlan_state: str
) -> Iterator[tuple[Packet, tuple[_Kind, Opening]]]:
    """Yield sample packets of both directions, each with its kind and the opening that it needs.

    ``vxlan_state`` is the conntrack state of VXLAN packets, or "" if there is no fast path.
    """
    for inbound, source, port in ((True, peer_port, ports.port), (False, ports.port, peer_port)):
        server, to = range(source, source + 1), range(port, port + 1)
        tcp, replies = Opening("tcp", port), Opening("tcp", source, is_reply=True)
        yield Packet(inbound, "tcp", EPHEMERAL, to), (_Kind.SYN, tcp)
        yield Packet(inbound, "tcp", EPHEMERAL, to, ESTABLISHED), (_Kind.TCP, tcp)
        yield Packet(inbound, "tcp", server, EPHEMERAL, ESTABLISHED), (_Kind.REPLY, replies)
        udp, sources = Opening("udp", port), _UNPRIVILEGED if inbound else server
        yield Packet(inbound, "udp", sources, to), (_Kind.FIRST_UDP, udp)
        yield Packet(inbound, "udp", sources, to, ESTABLISHED), (_Kind.UDP, udp)
        if vxlan_state:
            packet = Packet(inbound, "udp", _UNPRIVILEGED, range(port + 1, port + 2), vxlan_state)
            yield packet, (_Kind.VXLAN, Opening("udp", port + 1))


def _blocks_all_tcp(kinds: set[_Kind]) -> bool:
    """Return whether established connections are blocked, whichever end has opened them."""
    return {_Kind.TCP, _Kind.REPLY} <= kinds


def _state(blockage: _Blockage, host_count: int) -> str:
    known = [(host.peer, kinds) for host, kinds in blockage.hosts.items() if host.peer]
    is_alone = 0 < host_count == sum(_blocks_all_tcp(kinds) for _, kinds in known)
    is_lost = any(
        not peer.is_reachable and kinds & {_Kind.SYN, _Kind.TCP, _Kind.REPLY}
        for peer, kinds in known
    )
    return FAIL if is_alone or is_lost else WARN


def _check(
    state: str, blockage: _Blockage, editors: Mapping[Chain, Editor], host_count: int
) -> Check:
    hosts = sorted(blockage.hosts, key=lambda each: bool(each.peer and each.peer.is_reachable))
    addresses = [each.family_remotes[0][1].address for each in hosts if each.peer]
    names = [
        f"{host.peer.label} ({address})" if host.peer.label else address
        for host, address in zip(hosts[:_NAMED_MAX], addresses, strict=False)
        if host.peer
    ]
    whom = ", ".join(names) or "all hosts"
    whom += f" and {more} more" if (more := len(addresses) - len(names)) else ""
    refusal, openings = blockage.refusal, list(blockage.openings)
    detail = describe(refusal, openings, is_inbound=blockage.is_inbound)
    detail += f" {'from' if blockage.is_inbound else 'to'} {whom}: {_effect(blockage, hosts[0])}"
    advice = remedy(
        refusal,
        editors[refusal.chain],
        openings,
        addresses,
        is_inbound=blockage.is_inbound,
        is_for_all=len(addresses) == host_count,
    )
    return Check(NAME, state, detail, advice)


def _effect(blockage: _Blockage, host: _Host) -> str:
    kinds = blockage.hosts[host]
    if _blocks_all_tcp(kinds):
        return "no connection is possible"
    if kinds & {_Kind.SYN, _Kind.TCP, _Kind.REPLY}:
        is_client_refused = bool(kinds & {_Kind.SYN, _Kind.TCP})
        if is_client_refused == blockage.is_inbound:
            return "only this host can open a connection, so two such hosts cannot connect"
        return "this host cannot open a connection"
    if _Kind.UDP in kinds:
        return "frames cannot take the direct path"
    if _Kind.FIRST_UDP in kinds:
        return "the direct path for frames may not come up"
    return "the fast path cannot be used"


def _listeners(
    ports: NodePorts, firewall: _Firewall, editors: Mapping[Chain, Editor]
) -> Iterator[Check]:
    """Check the status and metrics ports. Their clients are unknown, so any host is assumed."""
    for each in ports.listeners:
        host, port = split_host_port(each)
        text = _address(host or "::")
        if not (text and port.isdecimal()) or ip_address(text).is_loopback:
            continue
        families = list(Family) if text == "::" else [Family.of(text)]
        anyone = firewall.anyone(ports.bridge, families)
        packet = Packet(True, "tcp", EPHEMERAL, range(int(port), int(port) + 1))
        for _, _, refusal in firewall.refusals([anyone], [packet]):
            openings = [Opening("tcp", int(port))]
            detail = describe(refusal, openings, is_inbound=True)
            advice = remedy(refusal, editors[refusal.chain], openings, [], is_inbound=True)
            yield Check(NAME, WARN, f"{detail}: no other host can monitor {each}", advice)
