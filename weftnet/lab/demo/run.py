"""The steps of the demo: build hosts, measure every pair, resolve names, trace one frame."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import anyio
import msgspec

from weftnet.base.errors import ConfigError, WeftError
from weftnet.base.ip import Family, pack
from weftnet.lab import frames, plan, preflight
from weftnet.lab.container import Container
from weftnet.lab.decode import RECORD_HEADER_LEN, SEALED_HEADER_LEN, Decoder, decode_vxlan
from weftnet.lab.demo import addresses as demo_addresses
from weftnet.lab.demo import view as demo_view
from weftnet.lab.demo.names import dns_name, ping_by_name
from weftnet.lab.demo.results import (
    ContainerResult,
    Details,
    Findings,
    Hop,
    LinkResult,
    PairResult,
    RawResult,
    Summary,
)
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError
from weftnet.lab.signals import until_signal

_PINGS = 40
_PING_INTERVAL_S = 0.005
#: The payload length that identifies the traced ping. No other packet in the demo has this length.
_MARK_BYTES = 777
_SOLICITATION = 135


Step = Callable[[str], None]


@dataclass(slots=True, frozen=True)
class Options:
    """The user's options. ``seconds`` is the length of each test.

    Hosts join by tokens, unless ``encrypted`` selects a password or ``no_password`` no encryption.
    """

    nodes: int
    topology: str
    seconds: int
    encrypted: bool
    no_password: bool
    ipv6: bool
    details: bool
    as_json: bool

    @property
    def family(self) -> str:
        """The family of the hosts' and the containers' addresses."""
        return "ipv6" if self.ipv6 else "ipv4"

    def for_nodes(self, nodes: int) -> list[str]:
        """Return the options of ``weft launch`` for a network of ``nodes`` nodes."""
        prefix = [f"--ipalloc-range6={plan.RANGE6}"] if self.ipv6 else []
        return [f"--ipalloc-init=consensus={nodes}", f"--ip-families={self.family}", *prefix]


def main(options: Options) -> int:
    """Run the demo, print the results and return the exit code.

    Raises:
        WeftError: the demo cannot run on this machine, or the nodes do not start.
    """
    plan.check(options.nodes, options.topology)
    if options.nodes < 2:
        raise ConfigError(f"--nodes {options.nodes}: a demo needs at least 2")
    if options.seconds < 1:
        raise ConfigError(f"--seconds {options.seconds}: give at least 1")
    if options.details and options.as_json:
        raise ConfigError("--details: cannot be combined with --json; omit one of them")
    if options.encrypted and options.no_password:
        raise ConfigError("--encrypted: cannot be combined with --no-password; omit one of them")
    # Check privileges before tools, so that nobody installs tools on a machine that is unsuitable.
    preflight.check(())
    preflight.check((*preflight.ALWAYS, "iperf3", "nft"))
    return anyio.run(_until_signal, options)


async def _until_signal(options: Options) -> int:
    """Run the demo until it ends or a signal cancels it. Either way, the lab is removed cleanly."""
    ended = await until_signal(partial(_run, options))
    findings = ended.result
    if findings is None:
        return 128 + ended.signal
    for error in findings.errors:
        demo_view.print_error(error)
    if options.as_json:
        print(msgspec.json.encode(findings.summary).decode(), flush=True)
    else:
        demo_view.show(findings)
    return 0 if findings.ok else 1


async def _run(options: Options) -> Findings:
    nodes, seconds = options.nodes, options.seconds
    password = secrets.token_urlsafe(24) if options.encrypted else None
    is_complete = options.details or options.as_json
    is_encrypted = not options.no_password
    keys = is_encrypted and password is None
    compares = keys and not options.as_json
    steps = 7 + nodes * (nodes - 1) + options.details + is_complete + 2 * compares
    details = addresses = unencrypted = None
    errors: list[str] = []
    with demo_view.progress(steps, log_steps=is_complete) as step:
        step(f"build {nodes} hosts")
        async with Lab(nodes, options.topology, containers=0, underlay=options.family) as lab:
            raw_ends = lab.raw_pair()
            step("start the nodes")
            given = options.for_nodes(nodes)
            await lab.start_weft(*given, password=password, keys=keys, connect_timeout_s=None)
            step("initialise IPAM")
            division_s = await demo_addresses.seed_ring(lab)
            step("attach containers")
            await _attach_containers(lab, errors)
            step("measure raw veth")
            raw = await _measure_raw(*raw_ends, seconds, ipv6=options.ipv6)
            pairs = [
                await measure_pair(one, other, seconds, step, errors)
                for one, other in _ordered_pairs(lab)
            ]
            step("resolve names")
            pairs = await _with_names(lab, pairs, errors)
            if errors:
                errors += [f"{host.name}: {line}" for host in lab.hosts for line in host.alarms()]
            reports = {host.name: await host.report() for host in lab.hosts}
            if options.details:
                step("trace one frame")
                ends = lab.containers[0], _far_end(lab)
                arp_path = () if is_encrypted else await trace(lab, *ends, arp=True)
                ping_path = await trace(lab, *ends, encrypted=is_encrypted)
                details = Details(arp_path, ping_path, reports)
            if is_complete:
                step("kill a node")
                addresses = await demo_addresses.kill_and_reclaim(lab, division_s)
            step("remove the hosts")
        if compares:
            unencrypted = await _measure_unencrypted(options, step, errors)
    summary = Summary(
        containers=tuple(
            ContainerResult(each.name, each.host.name, each.address, dns_name(each))
            for each in lab.containers
        ),
        pairs=tuple(pairs),
        connections=tuple(_links(reports)),
        addresses=addresses,
        raw=raw,
        nodes=nodes,
        encrypted=is_encrypted,
        topology=lab.topology,
        ipv6=options.ipv6,
    )
    return Findings(summary, details, tuple(errors), unencrypted)


async def _attach_containers(lab: Lab, errors: list[str]) -> None:
    """Attach a container on each host, and wait until they reach each other."""
    for host in lab.hosts:
        guest = lab.new_guest(host, plan.container_name(host.index, 1, 1))
        await guest.attach()
        host.containers.append(guest)
    try:
        await lab.wait_connected()
    except CommandError as err:
        errors.append(str(err))  # the table will show which pairs fail


async def _measure_unencrypted(options: Options, step: Step, errors: list[str]) -> PairResult:
    """Connect two new hosts without encryption, and measure from one container to the other."""
    step("start unencrypted nodes")
    failures: list[str] = []
    async with Lab(2, containers=0, underlay=options.family) as lab:
        await lab.start_weft(*options.for_nodes(2), connect_timeout_s=None)
        await _attach_containers(lab, failures)
        one, other = lab.containers
        pair = await measure_pair(
            one, other, options.seconds, lambda text: step(f"{text}, unencrypted"), failures
        )
        if failures:
            failures += [f"{host.name}: {line}" for host in lab.hosts for line in host.alarms()]
    errors += [f"unencrypted: {each}" for each in failures]
    return pair


async def _with_names(lab: Lab, pairs: list[PairResult], errors: list[str]) -> list[PairResult]:
    """Return ``pairs`` with the result of a ping by DNS name; add failures to ``errors``.

    A pair is skipped if its ping by address has failed.
    """
    servers = {host.name: (await host.expose())[0] for host in lab.hosts}
    results = []
    for (one, other), pair in zip(_ordered_pairs(lab), pairs, strict=True):
        by_name = False
        if pair.ping_ms is not None:
            try:
                await ping_by_name(one, other, servers[one.host.name])
                by_name = True
            except WeftError as err:
                errors.append(f"{one.name} → {other.name}: {err}")
        results.append(msgspec.structs.replace(pair, by_name=by_name))
    return results


def _links(reports: dict[str, dict[str, Any]]) -> Iterator[LinkResult]:
    for node, report in reports.items():
        for each in report["Router"]["Connections"] or ():
            yield LinkResult(
                node=node,
                peer=each["NickName"] or each["Address"],
                outbound=each["Outbound"],
                state=each["State"],
                overlay=each["Overlay"] or "",
                cipher=each["Cipher"] or "none",
                mtu=each["MTU"],
                rtt_ms=each["RTTMilliseconds"],
                degraded=each["Degraded"] or "",
            )


def _ordered_pairs(lab: Lab) -> Iterator[tuple[Container, Container]]:
    for one in lab.containers:
        for other in lab.containers:
            if one is not other:
                yield one, other


def _far_end(lab: Lab) -> Container:
    """Return the container that is most hops away from the first."""
    index = len(lab.containers) // 2 if lab.topology == "ring" else -1
    return lab.containers[index]


async def _measure_raw(one: Container, other: Container, seconds: int, *, ipv6: bool) -> RawResult:
    await one.ping(other, ipv6=ipv6)  # Fill the neighbour tables before measuring.
    ping = await one.ping(other, count=_PINGS, interval_s=_PING_INTERVAL_S, ipv6=ipv6)
    tcp = await one.iperf(other, seconds=seconds, ipv6=ipv6)
    length = _datagram_len(one, other.ipv6 if ipv6 else other.ipv4)
    udp = await one.iperf(other, seconds=seconds, udp=True, length=length, ipv6=ipv6)
    return RawResult(
        ping_ms=round(ping.median_ms, 4), tcp_gbps=round(tcp.gbps, 3), udp_gbps=round(udp.gbps, 3)
    )


def _datagram_len(container: Container, target: str) -> int:
    return container.mtu(container.interface) - Family.of(target).header_len - 8


async def measure_pair(
    one: Container, other: Container, seconds: int, step: Step, errors: list[str]
) -> PairResult:
    """Measure ping, TCP and UDP from ``one`` to ``other``; add failures to ``errors``."""
    step(f"{one.name} → {other.name}")
    mtu = one.mtu(one.interface)
    ping_ms = tcp_gbps = udp_gbps = None
    try:
        ping = await one.ping(other, count=_PINGS, interval_s=_PING_INTERVAL_S)
        if not ping.ok:
            raise WeftError(f"none of {ping.sent} pings got a reply")
        ping_ms = round(ping.median_ms, 4)
        tcp_gbps = round((await one.iperf(other, seconds=seconds)).gbps, 3)
        udp = await one.iperf(
            other, seconds=seconds, udp=True, length=_datagram_len(one, other.address)
        )
        udp_gbps = round(udp.gbps, 3)
    except WeftError as err:
        errors.append(f"{one.name} → {other.name}: {err}")
    return PairResult(
        from_=one.name,
        to=other.name,
        ok=bool(tcp_gbps and udp_gbps),
        ping_ms=ping_ms,
        tcp_gbps=tcp_gbps,
        udp_gbps=udp_gbps,
        mtu=mtu,
    )


async def trace(
    lab: Lab,
    one: Container,
    other: Container,
    *,
    encrypted: bool = False,
    arp: bool = False,
) -> tuple[Hop, ...]:
    """Send one marked ping and return the places where its request was seen, in order of time.

    With ``arp``, the ARP request or neighbour solicitation before the ping is traced instead. An
    encrypted datagram can be recognised only by its length. The reply has the same length, so the
    trace ends where the request reaches ``other``.
    """
    places = [(node, node.interface) for node in (one, other)]
    captures = [node.capture(interface) for node, interface in places]
    uplinks = [host.capture() for host in lab.hosts]
    is_marked = _is_resolution if arp else _is_marked
    try:
        if arp:
            one.ip(f"neigh flush dev {one.interface}")
        await one.ping(other, count=1, size=_MARK_BYTES)
        seen: list[tuple[int, Hop]] = []
        for (node, interface), capture in zip(places, captures, strict=True):
            verb = "leaves" if node is one else "reaches"
            for packet in capture.packets():
                if is_marked(packet.data, one, other):
                    lines: tuple[str, ...] = (frames.describe(packet.data),)
                    place = f"{verb} {node.name} by {interface}"
                    seen.append((packet.time_ns, Hop(place, lines, packet.data)))
        by_address = {host.address: host.name for host in lab.hosts}
        nicks = {host.peer_name: f"{host.peer_name}({host.name})" for host in lab.hosts}
        for host, capture in zip(lab.hosts, uplinks, strict=True):
            decoder = Decoder()
            for packet in capture.packets():
                datagram = decoder.feed(packet.data)
                vxlan = decode_vxlan(packet.data)
                if not packet.outgoing:
                    continue
                if vxlan is not None and is_marked(vxlan.frame, one, other):
                    place = f"underlay {host.name} → {by_address[vxlan.destination]}"
                    lines = tuple(vxlan.describe())
                    seen.append((packet.time_ns, Hop(place, lines, packet.data, on_underlay=True)))
                if datagram is None:
                    continue
                if encrypted:
                    marked = len(
                        datagram.payload
                    ) == SEALED_HEADER_LEN + RECORD_HEADER_LEN + _marked_len(one)
                    outside = datagram.describe_sealed() if marked else []
                else:
                    marked = any(is_marked(each.frame, one, other) for each in datagram.records)
                    outside = datagram.describe()
                if marked:
                    place = f"underlay {host.name} → {by_address[datagram.destination]}"
                    lines = tuple(_with_nicks(line, nicks) for line in outside)
                    seen.append((packet.time_ns, Hop(place, lines, packet.data, on_underlay=True)))
    finally:
        for capture in (*captures, *uplinks):
            capture.close()
    path = [hop for _, hop in sorted(seen, key=lambda item: item[0])]
    if encrypted:  # Drop the hops of the reply, which all follow the arrival of the request.
        arrival = next((at for at, hop in enumerate(path) if at and not hop.on_underlay), -1)
        path = path[: arrival + 1]
    return tuple(path)


def _with_nicks(line: str, nicks: dict[str, str]) -> str:
    for name, with_nick in nicks.items():
        line = line.replace(name, with_nick)
    return line


def _marked_len(sender: Container) -> int:
    return 14 + Family.of(sender.address).header_len + 8 + _MARK_BYTES


def _is_marked(frame: bytes, one: Container, other: Container) -> bool:
    header = frame[: 14 + Family.of(one.address).header_len]
    ends = pack(one.address) + pack(other.address)
    return len(frame) == _marked_len(one) and header.endswith(ends)


def _is_resolution(frame: bytes, one: Container, other: Container) -> bool:
    """Return whether the frame is ``one``'s ARP request or neighbour solicitation for ``other``."""
    ends = pack(one.address), pack(other.address)
    if Family.of(one.address) is Family.IPV6:
        is_request = (frame[20:21], frame[54:55]) == (
            bytes([frames.ICMPV6]),
            bytes([_SOLICITATION]),
        )
        return is_request and (frame[22:38], frame[62:78]) == ends
    is_request = frame[12:14] == b"\x08\x06" and frame[20:22] == b"\0\1"
    return is_request and (frame[28:32], frame[38:42]) == ends
