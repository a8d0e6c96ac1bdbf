"""Checks for ``weft doctor`` that containers reach each other by ARP, full-size pings, TCP and UDP.

A container's own firewall may drop every probe except ARP and neighbour solicitations. A lost
packet is therefore a failure only if the container cannot have caused the loss. For the same
reason, a fault is reported only if it affects all probes to one host, or all probes from one
sender (:mod:`weftnet.control.proofs.exchange`).

If network policy may apply, no IP packets are sent, because they would be counted as denials. All
functions block.
"""

from __future__ import annotations

import os
import random
import socket
import struct
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from functools import cache
from typing import Final, NamedTuple

from weftnet.base.ip import Address, Interface, Network, checksum
from weftnet.base.text import list_some
from weftnet.containers.inventory import container_end
from weftnet.containers.records import Attachment
from weftnet.containers.verify import host_problems
from weftnet.control.proofs.exchange import (
    DISCARD_PORT,
    Probe,
    Sender,
    exchange,
    is_answered,
    label_of,
    source_on_leaving,
)
from weftnet.doctor.check import CONTAINERS, FAIL, OK, WARN, Check
from weftnet.linux.links import find_link
from weftnet.linux.rtnetlink import RouteSocket

NAME: Final = CONTAINERS
THIS_HOST: Final = "this host"
#: Maximum number of other hosts whose containers are probed.
HOSTS_MAX: Final = 16
#: Maximum number of a host's containers that one sender probes in a subnet.
_TARGETS_MAX: Final = 3
#: Maximum number of silent containers that are asked again by a broadcast request.
_BROADCASTS_MAX: Final = 64
#: The time limits of the two rounds of probes. The second round finds out why a probe was lost.
_FIRST_S, _SECOND_S = 1.25, 1.0
#: For each IP version: the protocol, the ICMP types of request and reply, and the headers' length.
_ICMP: Final = {4: (socket.IPPROTO_ICMP, 8, 0, 28), 6: (socket.IPPROTO_ICMPV6, 128, 129, 48)}
_TOKEN_LEN: Final = 12
_TRANSPORTS: Final = {"TCP": socket.SOCK_STREAM, "UDP": socket.SOCK_DGRAM}


class Target(NamedTuple):
    """An address of a container to probe.

    ``host`` is the label of the container's host. ``port`` is the bridge port of a local container.
    """

    host: str
    label: str
    address: Interface
    port: str = ""

    def __str__(self) -> str:
        return f"{self.label} ({self.address.ip})"


@dataclass
class Pair:
    """A sender and a target in one subnet, with the probes that were sent between them.

    ``is_filtered`` is true if this host's packet filter drops the sender's packets.
    """

    sender: Sender
    source: Address
    target: Target
    full: Probe | None = None
    small: Probe | None = None
    neighbour: Probe | None = None
    transports: dict[str, Probe | None] = field(default_factory=dict)
    is_filtered: bool = False

    @property
    def is_reached(self) -> bool:
        """True if the full-size ping was answered, or the solicitation if no ping was sent."""
        return is_answered(self.full or self.neighbour)

    @property
    def lost_transports(self) -> list[str]:
        """The protocols whose probes have left the sender, and got no response."""
        sent = self.transports.items()
        return [name for name, one in sent if one and not (one.is_answered or one.is_refused)]

    @property
    def works(self) -> bool:
        """True if the target was reached, and no TCP or UDP probe was lost."""
        return self.is_reached and not self.lost_transports

    def probes(self) -> list[Probe]:
        """List the probes that were made."""
        return [*filter(None, (self.full, self.small, self.neighbour, *self.transports.values()))]


class Findings(NamedTuple):
    """The results of the probes.

    ``pairs`` are the pairs that were probed. ``local`` lists each local container, with whether it
    has answered a neighbour request from the bridge.
    """

    pairs: list[Pair]
    local: list[tuple[Attachment, bool]]


def probe_containers(
    host: Sender,
    senders: Sequence[Sender],
    records: Sequence[Attachment],
    remote: Iterable[Target],
    *,
    with_ip: bool,
) -> Findings:
    """Send the probes, and return their results. ``host`` sends from the host's bridge.

    Raises:
        OSError, PlatformError: a socket cannot be opened.
    """
    own = [
        Target(THIS_HOST, label_of(record), address, record.host_ifname)
        for record in records
        for address in record.addresses
    ]
    pairs = list(_pairs([*senders, host] if with_ip else senders, [*own, *remote]))
    icmp = cache(lambda sender, ip: sender.open(ip, socket.SOCK_RAW, _ICMP[ip.version][0]))
    for pair in pairs:
        sender, source, target = pair.sender, pair.source, pair.target.address.ip
        if not with_ip:
            pair.neighbour = sender.solicitation(target)
        elif (sock := icmp(sender, source)) is not None:
            pair.full = _echo(sock, target, sender.mtu)
            pair.transports = {
                name: sender.probe_port(source, target, kind) for name, kind in _TRANSPORTS.items()
            }
    local = {one.key: [host.solicitation(one.addresses[0].ip, one.mac)] for one in records}

    def send(timeout_s: float) -> None:
        probes = [probe for pair in pairs for probe in pair.probes()]
        probes += (probe for requests in local.values() for probe in requests if probe)
        exchange(probes, timeout_s)

    send(_FIRST_S)
    pairs = [each for each in pairs if each.probes() and not each.probes()[0].is_refused]
    for pair in pairs:
        if pair.full is not None and not pair.full.is_answered:
            pair.small = _echo(pair.full.sock, pair.target.address.ip, 0)
            pair.neighbour = pair.sender.solicitation(pair.target.address.ip)
    silent = [each for each in records if not is_answered(local[each.key][0])]
    for record in silent[:_BROADCASTS_MAX]:  # The container may have changed its MAC address.
        local[record.key].append(host.solicitation(record.addresses[0].ip))
    send(_SECOND_S)
    for pair in pairs:
        if "UDP" in pair.lost_transports and (datagram := pair.transports["UDP"]):
            pair.is_filtered = not pair.is_reached and source_on_leaving(datagram) is None
    responding = [(one, any(map(is_answered, local[one.key]))) for one in records]
    return Findings(pairs, responding)


def _pairs(senders: Sequence[Sender], targets: Iterable[Target]) -> Iterator[Pair]:
    """Pair senders with targets in each subnet, so that each sender and host gets a few pairs."""
    sources: defaultdict[Network, list[tuple[Sender, Address]]] = defaultdict(list)
    for sender in senders:
        for address in sender.addresses:
            sources[address.network].append((sender, address.ip))
    groups: defaultdict[Network, defaultdict[str, list[Target]]] = defaultdict(
        lambda: defaultdict(list)
    )
    for target in targets:
        groups[target.address.network][target.host].append(target)
    for subnet, own in sources.items():
        others = [name for name in groups[subnet] if name != THIS_HOST][:HOSTS_MAX]
        turns = max(len(own), len(others)) if others else 0
        visits = [(each, THIS_HOST) for each in own]
        visits += [(own[turn % len(own)], others[turn % len(others)]) for turn in range(turns)]
        for (sender, source), name in visits:
            found = [each for each in groups[subnet][name] if each.address.ip != source]
            for target in random.sample(found, min(len(found), _TARGETS_MAX)):
                yield Pair(sender, source, target)


def _echo(sock: socket.socket, target: Address, size: int) -> Probe:
    """Make an ICMP echo request whose IP packet has ``size`` bytes, or else the minimum size."""
    # The token fills the ID and sequence number fields, and continues in the data.
    token = os.urandom(_TOKEN_LEN)
    _, request_type, reply_type, headers_len = _ICMP[target.version]
    body = token.ljust(size - headers_len + 4, b"\0")
    summed = checksum(bytes((request_type, 0)) + body)
    # For ICMPv6, the kernel replaces this checksum by its own.
    request = struct.pack("!BxH", request_type, summed) + body

    def is_reply(packet: bytes) -> bool:
        icmp = packet[(packet[0] & 0xF) * 4 :] if target.version == 4 else packet
        return icmp[:1] == bytes([reply_type]) and icmp[4:].startswith(token)

    return Probe(sock, (str(target), 0), request, is_reply)


def judge_containers(
    findings: Findings, bridge: str, records: Sequence[Attachment], remote: Set[Target]
) -> Check:
    """Return a check that names the fault nearest to this host, or reports success.

    A container that is just starting or stopping does not respond. Containers therefore count only
    if they are still listed in ``records`` or ``remote``.

    Raises:
        NetlinkError: the kernel refused to show a link.
    """
    suspects = {each.host_ifname for each, responds in findings.local if not responds}
    failed = [each for each in findings.pairs if not each.works]
    suspects.update(port for pair in failed for port in (pair.sender.port, pair.target.port))
    with RouteSocket() as host:
        present = (each for each in records if each.host_ifname in suspects)
        gone = suspects - {each.host_ifname for each in present if _runs(host, each)} - {bridge, ""}
    local = [each for each in findings.local if each[0].host_ifname not in gone]
    pairs = [
        each
        for each in findings.pairs
        if gone.isdisjoint((each.sender.port, each.target.port))
        if each.target.port or each.target in remote
    ]
    if silent := [record for record, responds in local if not responds]:
        return _silent_containers(silent, bridge)
    by_host = _broken(pairs, lambda pair: (pair.target.host, pair.source.version))
    by_sender = _broken(pairs, lambda pair: (pair.source, pair.target.host == THIS_HOST))
    if broken := by_host or by_sender:
        return _broken_pairs(broken, bridge)
    hosts = {each.target.host for each in pairs} - {THIS_HOST}
    detail = f"{len(local)} of this host respond on {bridge}"
    if hosts:
        detail += f"; TCP, UDP and pings of full size reach those of {list_some(sorted(hosts))}"
    return Check(NAME, OK, detail)


def _runs(host: RouteSocket, record: Attachment) -> bool:
    """Return whether a container has its interface.

    Docker keeps the interface in the host's namespace before a container starts and after it ends.
    """
    link = find_link(host, record.host_ifname)
    return link is not None and container_end(host, link) is not None


def _broken(pairs: Sequence[Pair], key: Callable[[Pair], object]) -> list[Pair]:
    """Group the pairs by ``key``, and return the pairs of those groups in which no pair works."""
    working = {key(each) for each in pairs if each.works}
    return [each for each in pairs if key(each) not in working]


def _silent_containers(silent: Sequence[Attachment], bridge: str) -> Check:
    """Explain containers that do not answer ARP. A cause inside the container is only a warning."""
    with RouteSocket() as host:
        changed = {each.key: _own_change(host, each) for each in silent}
        cut_off = [each for each in silent if not changed[each.key]]
        first = (cut_off or silent)[0]
        problems = host_problems(host, first.desired(), host_name=first.host_ifname)
    named = list_some([f"{label_of(each)} ({each.addresses[0].ip})" for each in cut_off or silent])
    detail = f"no response to ARP on {bridge} from {named}"
    again = f"unless that is intended, restart {label_of(first)}, or attach it again"
    if not cut_off:
        return Check(NAME, WARN, f"{detail}: {changed[first.key]}", again)
    if problems:
        return Check(NAME, FAIL, f"{detail}: {'; '.join(problems)}", again)
    return Check(NAME, FAIL, detail, _filters(bridge, first.host_ifname))


def _own_change(host: RouteSocket, record: Attachment) -> str:
    """Return the change inside a container that keeps it from responding, or "" if none is seen."""
    link = find_link(host, record.host_ifname)
    if link is None or (inner := container_end(host, link)) is None:
        return ""
    if not inner.up:
        return f"{inner.ifname} is down in {label_of(record)}"
    has_address = record.addresses[0].ip in (each.ip for each in inner.addresses)
    return "" if has_address else f"{inner.ifname} in {label_of(record)} lacks that address"


def _broken_pairs(pairs: Sequence[Pair], bridge: str) -> Check:
    """Explain failed pairs, using those whose probes reveal most about the cause."""
    unreached = [each for each in pairs if not each.is_reached]
    too_large = [each for each in unreached if is_answered(each.small)]
    unresolved = [each for each in unreached if not is_answered(each.neighbour)]
    filtered = [each for each in unreached if each.is_filtered]
    first, *_ = alike = too_large or unresolved or filtered or unreached or pairs
    route = f"from {first.sender.label} to {first.target} on {first.target.host}"
    if others := sorted({each.target.host for each in alike} - {first.target.host}):
        route += f", and likewise to {list_some(others)}"
    there = "" if first.target.host == THIS_HOST else f"run 'weft doctor' on {first.target.host}; "
    if too_large:
        detail = f"small packets pass, but those of {first.sender.mtu} bytes are lost {route}"
        remedy = f"compare the MTUs of both containers and of 'ip link show master {bridge}'"
        return Check(NAME, FAIL, detail, there + remedy)
    filters = _filters(bridge, first.sender.port)
    if unresolved:
        return Check(NAME, FAIL, f"not even ARP passes {route}", there + filters)
    if filtered:
        return Check(NAME, FAIL, f"a filter of this host drops the IP packets {route}", filters)
    unless = "unless a firewall in that container drops them"
    if unreached:
        remedy = f"{unless}, {there}look for a wrong entry with 'ip neigh' in both; {filters}"
        return Check(NAME, WARN, f"ARP passes, but pings are lost {route}", remedy)
    lost = " and ".join(first.lost_transports)
    detail = f"pings pass, but {lost} packets to port {DISCARD_PORT} are lost {route}"
    remedy = (
        f"{unless}, look for a filter on the way; if only the fast path loses them, try without "
        "checksum offload: 'ethtool -K UPLINK tx off'"
    )
    return Check(NAME, WARN, detail, remedy)


def _filters(bridge: str, port: str) -> str:
    return (
        f"look for what drops frames on {bridge}, with 'bridge -d link show', 'bridge vlan show', "
        f"'nft list ruleset', and 'tc filter show dev {port} ingress' or egress"
    )
