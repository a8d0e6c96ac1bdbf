"""Checks for ``weft doctor`` that containers reach each other by ARP, full-size pings, TCP and UDP.

Every pair of sender and target that loses a probe is reported. That is a failure only if no
container can have caused the loss, and otherwise a warning. A container's own firewall may drop
every probe except ARP, and the settings of another host's container are not known here.

If network policy may apply, no IP packets are sent, because they would be counted as denials. All
functions that send probes block.
"""

from __future__ import annotations

import os
import random
import socket
import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import dataclass
from functools import cache
from typing import Final, NamedTuple

from msgspec.structs import replace

from weftnet.base.ip import Address, Interface, Network, checksum
from weftnet.base.text import list_some
from weftnet.containers.records import Attachment
from weftnet.control.proofs.exchange import (
    Probe,
    Sender,
    as_found,
    exchange,
    is_answered,
    label_of,
    source_on_leaving,
)
from weftnet.doctor.check import CONTAINERS, FAIL, OK, WARN, Check

NAME: Final = CONTAINERS
THIS_HOST: Final = "this host"
#: Maximum number of other hosts whose containers are probed.
HOSTS_MAX: Final = 16
#: Maximum number of a host's containers that one sender probes in a subnet.
_TARGETS_MAX: Final = 3
#: Maximum number of pairs that a check names. It counts the others.
_NAMED_MAX: Final = 6
#: The time limits of the two rounds of probes. The second round finds out why a probe was lost.
_FIRST_S, _SECOND_S = 1.25, 1.0
#: For each IP version: the protocol, the ICMP types of request and reply, and the headers' length.
_ICMP: Final = {4: (socket.IPPROTO_ICMP, 8, 0, 28), 6: (socket.IPPROTO_ICMPV6, 128, 129, 48)}
_TOKEN_LEN: Final = 12
_ARP, _PINGS, _TCP, _UDP = "ARP requests", "pings", "TCP packets", "UDP packets"


class Target(NamedTuple):
    """An address of a container to probe. ``host`` is the label of the container's host.

    The bridge ``port``, the ``mac`` and the ``mtu`` are known only for a local container.
    """

    host: str
    label: str
    address: Interface
    port: str = ""
    mac: str = ""
    mtu: int = 0


@dataclass
class Pair:
    """A sender and a target in one subnet, with the ``probes`` between them, by their names.

    ``small`` and ``neighbour`` are the probes that find out why the others were lost.
    ``is_untracked`` is true if nothing came back, and this host's conntrack has not seen the flow.
    """

    sender: Sender
    target: Target
    probes: dict[str, Probe | None]
    small: Probe | None = None
    neighbour: Probe | None = None
    is_untracked: bool = False

    @property
    def passed(self) -> list[str]:
        """The names of the probes that were answered."""
        return [name for name, probe in self.probes.items() if is_answered(probe)]

    @property
    def lost(self) -> list[str]:
        """The names of the probes that have left the sender, and got no response."""
        sent = self.probes.items()
        return [name for name, one in sent if one and not (one.is_answered or one.is_refused)]

    def __str__(self) -> str:
        host, label, address, *_ = self.target
        return f"from {self.sender.label} to {label} ({address.ip}) on {host}"


def local_targets(records: Iterable[Attachment]) -> list[Target]:
    """List the addresses at which these containers must respond. Raises NetlinkError."""
    return [
        Target(THIS_HOST, label_of(each), address, each.host_ifname, each.mac, each.mtu)
        for each in as_found(records)
        for address in each.addresses
    ]


def probe_containers(
    host: Sender, senders: Sequence[Sender], targets: Sequence[Target], *, with_ip: bool
) -> list[Pair]:
    """Send the probes, and return their results. ``host`` sends from the host's bridge.

    The host asks each local container for its first address. The other pairs are a sample.

    Raises:
        OSError, PlatformError: a socket cannot be opened.
    """
    firsts = {each.port: each for each in reversed(targets) if each.port}.values()
    pairs = [Pair(host, one, {_ARP: host.solicitation(one.address.ip, one.mac)}) for one in firsts]
    icmp = cache(lambda sender, ip: sender.open(ip, socket.SOCK_RAW, _ICMP[ip.version][0]))
    for sender, source, target in _sample([*senders, host] if with_ip else senders, targets):
        address = target.address.ip
        if not with_ip:
            pairs.append(Pair(sender, target, {_ARP: sender.solicitation(address)}))
        elif (sock := icmp(sender, source)) is not None:
            probes = {
                _PINGS: _echo(sock, address, min(sender.mtu, target.mtu or sender.mtu)),
                _TCP: sender.probe_port(source, address, socket.SOCK_STREAM),
                _UDP: sender.probe_port(source, address, socket.SOCK_DGRAM),
            }
            pairs.append(Pair(sender, target, probes))

    def send(timeout_s: float) -> None:
        probes = (
            one for pair in pairs for one in (*pair.probes.values(), pair.small, pair.neighbour)
        )
        exchange(filter(None, probes), timeout_s)

    send(_FIRST_S)
    for pair in pairs:
        if (full := pair.probes.get(_PINGS)) and not full.is_answered:
            pair.small = _echo(full.sock, pair.target.address.ip, 0)
            pair.neighbour = pair.sender.solicitation(pair.target.address.ip)
    send(_SECOND_S)
    for pair in pairs:
        if _UDP in pair.lost and not pair.passed and (datagram := pair.probes[_UDP]):
            pair.is_untracked = source_on_leaving(datagram) is None
    return pairs


def _sample(
    senders: Sequence[Sender], targets: Iterable[Target]
) -> Iterator[tuple[Sender, Address, Target]]:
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
                yield sender, source, target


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


def judge_containers(pairs: Sequence[Pair], bridge: str, listed: Set[Target]) -> list[Check]:
    """Return a check for each kind of loss, with the pairs that have it, or else report success.

    A container that is just stopping or changing does not respond. A pair therefore counts only if
    both of its containers are still ``listed``.
    """
    ports = {bridge, *(each.port for each in listed)}
    pairs = [each for each in pairs if each.target in listed and each.sender.port in ports]
    bridged = [each for each in pairs if each.sender.netns is not None]
    # A container may route its packets elsewhere, and the operator may deny some pairs.
    is_filtered = all(each.is_untracked for each in bridged) and (
        len({each.sender for each in bridged}) > 1
    )
    faults = [(_explain(each, bridge, is_filtered), each) for each in pairs if each.lost]
    kinds: dict[str, tuple[Check, list[str]]] = {}
    for check, pair in sorted(faults, key=lambda each: each[0].state != FAIL):
        kinds.setdefault(check.detail, (check, []))[1].append(str(pair))
    if kinds:
        return [
            replace(check, detail=f"{loss} {list_some([*dict.fromkeys(named)], _NAMED_MAX)}")
            for loss, (check, named) in kinds.items()
        ]
    local = {each.target.port for each in pairs} - {""}
    detail = f"{len(local)} of this host respond on {bridge}" if local else "none runs on this host"
    reached = (each.target.host for each in pairs if each.passed == [_PINGS, _TCP, _UDP])
    if hosts := {*reached} - {THIS_HOST}:
        detail += f"; TCP, UDP and pings of full size reach those of {list_some(sorted(hosts))}"
    return [Check(NAME, OK, detail)]


def _explain(pair: Pair, bridge: str, is_filtered: bool) -> Check:
    """Say what a pair has lost, without naming the pair, and where to look for the cause."""
    target = pair.target
    look = (
        f"look for what drops frames on {bridge}, with 'bridge -d link show', 'bridge vlan show', "
        f"'nft list ruleset', and 'tc filter show dev {target.port or pair.sender.port} ingress' "
        "or egress"
    )
    state, remedy = FAIL, look
    if not target.port:
        state = WARN
        remedy = f"run 'weft doctor' on {target.host}, which sees its containers' settings; {look}"
    unless = "unless a firewall or a setting of one of these containers drops them"
    if is_answered(pair.small) and _PINGS in pair.lost:
        return Check(NAME, state, "small packets pass, but those of full size are lost", remedy)
    if pair.passed:
        detail = f"{' and '.join(pair.passed)} pass, but {' and '.join(pair.lost)} are lost"
        remedy = f"{unless}, look for a filter on the way"
        if pair.passed == [_PINGS]:
            remedy += "; on the fast path, try without checksum offload: 'ethtool -K UPLINK tx off'"
        return Check(NAME, WARN, detail, remedy)
    if not is_answered(pair.neighbour):
        if target.address.version == 6:
            return Check(NAME, WARN, "neighbour solicitations are lost", f"{unless}, {remedy}")
        return Check(NAME, state, "not even ARP passes", remedy)
    if is_filtered and pair.is_untracked:
        return Check(NAME, FAIL, "a filter of this host drops the IP packets", look)
    remedy = f"{unless}, look at 'ip route', 'ip rule' and 'ip neigh' in both; {remedy}"
    return Check(NAME, WARN, "ARP passes, but IP packets are lost", remedy)
