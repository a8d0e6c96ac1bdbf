"""The proof that containers reach each other, by ARP and by ICMP echoes of full size. Blocking.

A container may ignore echoes, but not ARP or neighbour solicitations. So only the lack of those is
a failure, and only a fault that a whole host or a whole sender has is reported. Under network
policy no echo is sent, since it would count as a denial.
"""

from __future__ import annotations

import os
import random
import socket
import struct
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Final, NamedTuple

from weftnet.base.ip import Address, Interface, Network
from weftnet.base.text import list_some
from weftnet.containers.inventory import container_end
from weftnet.containers.records import Attachment
from weftnet.containers.verify import host_problems
from weftnet.control.ping import frames
from weftnet.control.ping.sockets import neighbour_socket
from weftnet.control.proofs.exchange import Probe, Sender, exchange, label_of
from weftnet.doctor.check import FAIL, OK, WARN, Check
from weftnet.linux.links import find_link
from weftnet.linux.rtnetlink import RouteSocket

NAME: Final = "containers"
THIS_HOST: Final = "this host"
#: The most containers of this host that get a request, and the most other hosts.
LOCAL_MAX: Final = 128
HOSTS_MAX: Final = 16
#: The most containers of a host that are tried in each subnet.
_TARGETS_MAX: Final = 3
#: The time for the proof, and after a loss the time to find its kind.
_FIRST_S, _SECOND_S = 1.25, 1.0
#: By IP version: the protocol, the types of request and reply, and the length of all headers.
_ICMP: Final = {4: (socket.IPPROTO_ICMP, 8, 0, 28), 6: (socket.IPPROTO_ICMPV6, 128, 129, 48)}
_TOKEN_LEN: Final = 12


class Target(NamedTuple):
    """An address of a container on the host with this label."""

    host: str
    label: str
    address: Interface

    def __str__(self) -> str:
        return f"{self.label} ({self.address.ip})"


@dataclass
class Pair:
    """A sender and a target in one subnet, with the probes that were sent between them."""

    sender: Sender
    source: Address
    target: Target
    full: Probe | None = None
    small: Probe | None = None
    neighbour: Probe | None = None

    @property
    def works(self) -> bool:
        """True if the most demanding probe was answered."""
        return _is_answered(self.full or self.neighbour)


class Findings(NamedTuple):
    """The pairs that were tried, and each local container with its request from the bridge."""

    pairs: list[Pair]
    local: list[tuple[Attachment, list[Probe]]]


def probe_containers(
    host: Sender,
    senders: Sequence[Sender],
    records: Sequence[Attachment],
    remote: Iterable[Target],
    *,
    with_echoes: bool,
) -> Findings:
    """Send the probes; ``host`` is the bridge with its exposed addresses.

    Raises:
        OSError, PlatformError: a socket cannot be opened.
    """
    sockets = _Sockets()
    own = [Target(THIS_HOST, label_of(one), each) for one in records for each in one.addresses]
    pairs = list(_pairs([*senders, host] if with_echoes else senders, [*own, *remote]))
    for pair in pairs:
        pair.full = sockets.echo(pair, pair.sender.mtu) if with_echoes else None
    pairs = [each for each in pairs if each.full is not None or not with_echoes]
    local = [
        (each, [sockets.solicitation(host, each.addresses[0].ip, each.mac)])
        for each in records[:LOCAL_MAX]
    ]
    exchange(
        [*filter(None, (each.full for each in pairs)), *(one for _, (one,) in local)], _FIRST_S
    )

    again: list[Probe | None] = []
    pairs = [each for each in pairs if not (each.full and each.full.is_refused)]
    for pair in (each for each in pairs if not each.works):
        pair.small = sockets.echo(pair, 0) if with_echoes else None
        pair.neighbour = sockets.solicitation(pair.sender, pair.target.address.ip)
        again += (pair.full, pair.small, pair.neighbour)
    for record, probes in local:
        if not probes[0].is_answered:  # the container may have changed its MAC address
            probes.append(sockets.solicitation(host, record.addresses[0].ip))
            again += probes
    exchange(filter(None, again), _SECOND_S)
    return Findings(pairs, local)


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


class _Sockets:
    """The maker of probes, which opens each socket once."""

    def __init__(self) -> None:
        self._icmp = cache(
            lambda sender, ip: sender.open(ip, socket.SOCK_RAW, _ICMP[ip.version][0])
        )
        self._link = cache(
            lambda sender: sender.run(lambda: neighbour_socket(sender.ifname, sender.resources))
        )

    def echo(self, pair: Pair, size: int) -> Probe | None:
        """Make an echo request whose packet has ``size`` bytes, or as few as it can have."""
        if (sock := self._icmp(pair.sender, pair.source)) is None:
            return None
        version, token = pair.source.version, os.urandom(_TOKEN_LEN)
        _, request_type, reply_type, headers_len = _ICMP[version]
        body = token.ljust(size - headers_len + 4, b"\0")  # the token includes ID and sequence
        checksum = frames.checksum(bytes((request_type, 0)) + body + bytes(len(body) % 2))
        request = struct.pack("!BxH", request_type, checksum) + body  # for IPv6 the kernel sums it

        def is_reply(packet: bytes) -> bool:
            icmp = packet[(packet[0] & 0xF) * 4 :] if version == 4 else packet
            return icmp[:1] == bytes([reply_type]) and icmp[4:].startswith(token)

        return Probe(sock, request, (str(pair.target.address.ip), 0), is_reply)

    def solicitation(self, sender: Sender, address: Address, mac: str = "") -> Probe:
        """Make a request for the owner of an address; with ``mac`` it is unicast."""
        sock = self._link(sender)
        ifname, *_, own_mac = sock.getsockname()
        frame = frames.solicitation(own_mac, address, bytes.fromhex(mac.replace(":", "")))

        def is_reply(received: bytes) -> bool:
            return (reply := frames.decode(received)) is not None and reply.key == address.packed

        return Probe(sock, frame, (ifname, int.from_bytes(frame[12:14])), is_reply)


def _is_answered(probe: Probe | None) -> bool:
    return probe is not None and probe.is_answered


def judge_containers(findings: Findings, bridge: str, remains: Callable[[Address], bool]) -> Check:
    """Name the fault that is nearest to this host.

    ``remains`` says whether an address still counts: its container has not ended meanwhile, and no
    other check has reported its host.

    Raises:
        NetlinkError: the kernel refused to show a link.
    """
    local = [each for each in findings.local if remains(each[0].addresses[0].ip)]
    pairs = [
        each for each in findings.pairs if remains(each.source) and remains(each.target.address.ip)
    ]
    if silent := [record for record, probes in local if not any(map(_is_answered, probes))]:
        return _silent_containers(silent, bridge)
    by_host = _broken(pairs, lambda pair: (pair.target.host, pair.source.version))
    by_sender = _broken(pairs, lambda pair: (pair.source, pair.target.host == THIS_HOST))
    if broken := by_host or by_sender:
        return _broken_pairs(broken, bridge)
    hosts = {each.target.host for each in pairs} - {THIS_HOST}
    detail = f"{len(local)} of this host respond on {bridge}"
    if hosts:
        detail += f"; packets of full size reach those of {list_some(sorted(hosts))}"
    return Check(NAME, OK, detail)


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
    too_large = [each for each in pairs if _is_answered(each.small)]
    unresolved = [each for each in pairs if not _is_answered(each.neighbour)]
    first = (too_large or unresolved or pairs)[0]
    hosts = sorted({each.target.host for each in too_large or unresolved or pairs})
    route = f"from {first.sender.label} to {first.target} on {first.target.host}"
    if others := [each for each in hosts if each != first.target.host]:
        route += f", and likewise to {list_some(others)}"
    there = "" if first.target.host == THIS_HOST else f"run 'weft doctor' on {first.target.host}; "
    if too_large:
        detail = f"small packets pass, but those of {first.sender.mtu} bytes are lost {route}"
        remedy = f"compare the MTUs of both containers and of 'ip link show master {bridge}'"
        return Check(NAME, FAIL, detail, there + remedy)
    if unresolved:
        return Check(
            NAME, FAIL, f"not even ARP passes {route}", there + _filters(bridge, first.sender.port)
        )
    remedy = (
        f"unless that container ignores pings, {there}look for a filter or a wrong neighbour entry "
        "with 'nft list ruleset', 'tc filter show' and 'ip neigh'"
    )
    return Check(NAME, WARN, f"ARP passes, but pings are lost {route}", remedy)


def _filters(bridge: str, port: str) -> str:
    return (
        f"look for what drops frames on {bridge}, with 'bridge -d link show', 'bridge vlan show', "
        f"'nft list ruleset', and 'tc filter show dev {port} ingress' or egress"
    )
