"""The proof that containers reach each other: by ARP, by pings of full size, and by TCP and UDP.

A container may ignore all of these but ARP and neighbour solicitations. So a lost packet is a
failure only if the container cannot be its cause, and only a fault that a whole host or a whole
sender has is reported. Under network policy no IP packet is sent, since it would count as a denial.
All functions block.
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
#: The most other hosts whose containers are tried.
HOSTS_MAX: Final = 16
#: The most containers of a host that are tried in each subnet.
_TARGETS_MAX: Final = 3
#: The most requests that are flooded to all containers.
_BROADCASTS_MAX: Final = 64
#: The time for the proof, and after a loss the time to find its kind.
_FIRST_S, _SECOND_S = 1.25, 1.0
#: By IP version: the protocol, the types of request and reply, and the length of all headers.
_ICMP: Final = {4: (socket.IPPROTO_ICMP, 8, 0, 28), 6: (socket.IPPROTO_ICMPV6, 128, 129, 48)}
_TOKEN_LEN: Final = 12
_TRANSPORTS: Final = {"TCP": socket.SOCK_STREAM, "UDP": socket.SOCK_DGRAM}


class Target(NamedTuple):
    """An address of a container on the host with this label; ``port`` is its end on this host."""

    host: str
    label: str
    address: Interface
    port: str = ""

    def __str__(self) -> str:
        return f"{self.label} ({self.address.ip})"


@dataclass
class Pair:
    """A sender and a target in one subnet, with the probes that were sent between them.

    ``is_filtered`` means that the sender's packets end in this host's packet filter.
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
        """True if the ping of full size was answered; without pings, the solicitation."""
        return is_answered(self.full or self.neighbour)

    @property
    def lost_transports(self) -> list[str]:
        """The protocols whose probes have left the sender, and got no response."""
        sent = self.transports.items()
        return [name for name, one in sent if one and not (one.is_answered or one.is_refused)]

    @property
    def works(self) -> bool:
        """True if all that a container needs has passed."""
        return self.is_reached and not self.lost_transports

    def probes(self) -> list[Probe]:
        """List the probes that were made."""
        return [*filter(None, (self.full, self.small, self.neighbour, *self.transports.values()))]


class Findings(NamedTuple):
    """The pairs that were tried, and each local container with whether it answers the bridge."""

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
    """Send the probes; ``host`` is the bridge with its exposed addresses.

    Raises:
        OSError, PlatformError: a socket cannot be opened.
    """
    own = [
        Target(THIS_HOST, label_of(one), each, one.host_ifname)
        for one in records
        for each in one.addresses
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
        exchange([*probes, *(one for each in local.values() for one in each if one)], timeout_s)

    send(_FIRST_S)
    pairs = [each for each in pairs if each.probes() and not each.probes()[0].is_refused]
    for pair in pairs:
        if pair.full is not None and not pair.full.is_answered:
            pair.small = _echo(pair.full.sock, pair.target.address.ip, 0)
            pair.neighbour = pair.sender.solicitation(pair.target.address.ip)
    silent = [each for each in records if not is_answered(local[each.key][0])]
    for record in silent[:_BROADCASTS_MAX]:  # the container may have another MAC address
        local[record.key].append(host.solicitation(record.addresses[0].ip))
    send(_SECOND_S)
    for pair in pairs:
        if "UDP" in pair.lost_transports and (datagram := pair.transports["UDP"]):
            pair.is_filtered = not pair.is_reached and source_on_leaving(datagram) is None
    responding = [(one, any(map(is_answered, local[one.key]))) for one in records]
    return Findings(pairs, responding)


def _pairs(senders: Sequence[Sender], targets: Iterable[Target]) -> Iterator[Pair]:
    """Pair senders with targets, so that each sender and each host has a few in each subnet."""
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
    """Make an echo request whose packet has ``size`` bytes, or as few as it can have."""
    token = os.urandom(_TOKEN_LEN)  # in place of ID and sequence number, and in the data
    _, request_type, reply_type, headers_len = _ICMP[target.version]
    body = token.ljust(size - headers_len + 4, b"\0")
    summed = checksum(bytes((request_type, 0)) + body)
    request = struct.pack("!BxH", request_type, summed) + body  # for IPv6 the kernel sums it

    def is_reply(packet: bytes) -> bool:
        icmp = packet[(packet[0] & 0xF) * 4 :] if target.version == 4 else packet
        return icmp[:1] == bytes([reply_type]) and icmp[4:].startswith(token)

    return Probe(sock, (str(target), 0), request, is_reply)


def judge_containers(
    findings: Findings, bridge: str, records: Sequence[Attachment], remote: Set[Target]
) -> Check:
    """Name the fault that is nearest to this host.

    Only the containers count that are still among ``records`` and ``remote``, since one that starts
    or ends does not respond.

    Raises:
        NetlinkError: the kernel refused to show a link.
    """
    suspects = {each.host_ifname for each, responds in findings.local if not responds}
    failed = [each for each in findings.pairs if not each.works]
    suspects.update(port for each in failed for port in (each.sender.port, each.target.port))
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
    """Return whether a container has its interface; Docker's is on the host before and after."""
    link = find_link(host, record.host_ifname)
    return link is not None and container_end(host, link) is not None


def _broken(pairs: Sequence[Pair], key: Callable[[Pair], object]) -> list[Pair]:
    """Return the pairs of the groups in which none works."""
    working = {key(each) for each in pairs if each.works}
    return [each for each in pairs if key(each) not in working]


def _silent_containers(silent: Sequence[Attachment], bridge: str) -> Check:
    """Explain containers that ignore the bridge; what they have done themselves is a warning."""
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
    """Return what was changed inside a container, so that it cannot respond; "" if nothing."""
    link = find_link(host, record.host_ifname)
    if link is None or (inner := container_end(host, link)) is None:
        return ""
    if not inner.up:
        return f"{inner.ifname} is down in {label_of(record)}"
    has_address = record.addresses[0].ip in (each.ip for each in inner.addresses)
    return "" if has_address else f"{inner.ifname} in {label_of(record)} lacks that address"


def _broken_pairs(pairs: Sequence[Pair], bridge: str) -> Check:
    """Explain the pairs whose probes say most about the cause."""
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
