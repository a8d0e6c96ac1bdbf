"""Sends the probes of ``weft doctor``, and repeats them until they get a response. Blocking.

A *sender* is a container of this host, or the host itself. The sockets are opened in the sender's
network namespace. Probes therefore pass through the sender's interface, the bridge and the packet
filter in the same way as the sender's own packets.
"""

from __future__ import annotations

import errno
import select
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from itertools import islice
from typing import Final

from msgspec.structs import replace

from weftnet.base.errors import WeftError
from weftnet.base.ip import Address, Family, Interface
from weftnet.containers.inventory import container_end
from weftnet.containers.namespace_search import Namespaces
from weftnet.containers.records import Attachment
from weftnet.control.ping import frames
from weftnet.control.ping.sockets import neighbour_socket
from weftnet.host.files import HostFiles
from weftnet.linux.links import find_link
from weftnet.linux.netns import Netns
from weftnet.linux.packet_filter.conntrack import translated_source
from weftnet.linux.rtnetlink import RouteSocket

#: Maximum number of containers that send probes.
SENDERS_MAX: Final = 8
INTERVAL_S: Final = 0.25
DISCARD_PORT: Final = 9
_READ_LEN: Final = 512
_READS_MAX: Final = 256


@dataclass(eq=False)
class Probe:
    """A request to the socket address ``to``, and its outcome.

    ``is_refused`` means that the sender's own packet filter does not let the request out.
    """

    sock: socket.socket
    to: tuple[str, int]
    request: bytes = b""
    is_response: Callable[[bytes], bool] = lambda _: True
    is_answered: bool = False
    is_refused: bool = False

    def send(self) -> None:
        """Send the request. Raises OSError."""
        self.sock.sendto(self.request, self.to)


class PortProbe(Probe):
    """A TCP connection or a UDP datagram to a port. A closed port's refusal counts as an answer."""

    def send(self) -> None:
        """Open the connection, or send the datagram. Raises OSError."""
        self.sock.connect(self.to)
        if self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM:
            self.is_answered = True
        else:
            self.sock.send(self.request)


def exchange(probes: Iterable[Probe], timeout_s: float) -> None:
    """Send the probes again and again, until all are answered or the time is over."""
    pending, deadline = list(probes), time.monotonic() + timeout_s
    while (pending := _unanswered(pending)) and (now := time.monotonic()) < deadline:
        for probe in pending:
            try:
                probe.send()
            except OSError as err:  # A request that the kernel cannot send counts as lost.
                probe.is_answered = isinstance(err, ConnectionRefusedError)
                probe.is_refused = isinstance(err, PermissionError)
        _receive(_unanswered(pending), min(now + INTERVAL_S, deadline))


def _unanswered(probes: Iterable[Probe]) -> list[Probe]:
    return [each for each in probes if not each.is_answered]


def _receive(probes: Sequence[Probe], until: float) -> None:
    waiting: defaultdict[int, list[Probe]] = defaultdict(list)
    poller = select.poll()
    for probe in probes:
        waiting[probe.sock.fileno()].append(probe)
        poller.register(probe.sock, select.POLLIN)
    # Poll at least once. Responses that have arrived count even if this thread was scheduled late.
    while waiting and (events := poller.poll(max(0.0, until - time.monotonic()) * 1000)):
        for fd, mask in events:
            _read(waiting[fd])
            if mask & select.POLLHUP or not _unanswered(waiting[fd]):
                poller.unregister(fd)
                del waiting[fd]
        if time.monotonic() >= until:
            return
    if _unanswered(probes):
        time.sleep(max(0.0, until - time.monotonic()))


def _read(probes: Sequence[Probe]) -> None:
    """Read what has arrived on a socket, and offer it to all probes that share the socket."""
    try:
        for _ in range(_READS_MAX):
            data = probes[0].sock.recv(_READ_LEN)
            for probe in probes:
                probe.is_answered = probe.is_answered or probe.is_response(data)
    except ConnectionRefusedError:  # Only the connected socket of a PortProbe reports this error.
        probes[0].is_answered = True
    except OSError:  # Nothing is left to read, or the kernel reports another ICMP error.
        return


@dataclass(frozen=True, eq=False)
class Sender:
    """An interface on the overlay that sends probes. ``netns`` is None for the host's own bridge.

    ``port`` is the interface's bridge port. The sockets are closed when ``resources`` is closed.
    """

    label: str
    ifname: str
    port: str
    addresses: tuple[Interface, ...]
    mtu: int
    resources: ExitStack
    netns: Netns | None = None
    _links: dict[str, socket.socket] = field(default_factory=dict, init=False)

    def run[T](self, function: Callable[[], T]) -> T:
        """Call a function in the sender's network namespace; see :meth:`Netns.run` for errors."""
        return function() if self.netns is None else self.netns.run(function)

    def open(self, source: Address, kind: int, protocol: int = 0) -> socket.socket | None:
        """Open a non-blocking socket with this source address; None if the sender lacks it."""
        family, kind = Family.of(source).af, kind | socket.SOCK_NONBLOCK
        sock = self.resources.enter_context(self.run(lambda: socket.socket(family, kind, protocol)))
        try:
            sock.bind((str(source), 0))
        except OSError:
            return None
        return sock

    def probe_port(self, source: Address, target: Address, kind: int) -> Probe | None:
        """Make a probe of the target's discard port; None if the sender lacks ``source``."""
        sock = self.open(source, kind)
        return None if sock is None else PortProbe(sock, (str(target), DISCARD_PORT))

    def solicitation(self, address: Address, mac: str = "", ifname: str = "") -> Probe | None:
        """Make an ARP request or neighbour solicitation for an address; unicast if ``mac`` is set.

        The request leaves through ``ifname``, or by default through the sender's overlay interface.
        Return None if that interface is gone.
        """
        ifname = ifname or self.ifname
        try:
            if ifname not in self._links:
                self._links[ifname] = self.run(lambda: neighbour_socket(ifname, self.resources))
            sock = self._links[ifname]
            *_, own_mac = sock.getsockname()
        except OSError as err:
            if err.errno != errno.ENODEV:
                raise
            return None
        frame = frames.solicitation(own_mac, address, bytes.fromhex(mac.replace(":", "")))
        wanted = address.packed

        def is_reply(received: bytes) -> bool:
            # Test quickly before decoding, since every frame is offered to all containers' probes.
            reply = frames.decode(received) if wanted in received else None
            return reply is not None and reply.key == wanted

        return Probe(sock, (ifname, int.from_bytes(frame[12:14])), frame, is_reply)


def is_answered(probe: Probe | None) -> bool:
    """Return whether a probe was made, and has got its response."""
    return probe is not None and probe.is_answered


def source_on_leaving(probe: Probe) -> Address | None:
    """Return a UDP probe's source address after NAT, or None if it was dropped or not tracked.

    Raises:
        OSError: conntrack cannot be asked.
    """
    source, port = probe.sock.getsockname()[:2]
    return translated_source((ip_address(source), port), (ip_address(probe.to[0]), probe.to[1]))


def label_of(record: Attachment) -> str:
    """Return the name by which people know a container."""
    return record.label or record.container[:12]


def as_found(records: Iterable[Attachment]) -> Iterator[Attachment]:
    """Yield the records with the name, MAC address and MTU that their interfaces have now.

    Leave out the addresses that a container lacks, and interfaces that are down or not in a
    container. The audit reports these differences.

    Raises:
        NetlinkError: the kernel refused to show a link.
    """
    with RouteSocket() as host:
        for record in records:
            port = find_link(host, record.host_ifname)
            if port is None or (end := container_end(host, port)) is None or not end.up:
                continue
            if kept := tuple(each for each in record.addresses if each in end.addresses):
                mtu = min(end.mtu, port.mtu)
                yield replace(record, ifname=end.ifname, mac=end.mac, mtu=mtu, addresses=kept)


@contextmanager
def open_senders(records: Sequence[Attachment], files: HostFiles) -> Iterator[list[Sender]]:
    """Open senders in some of these containers, beginning with one container of each subnet.

    Raises:
        NetlinkError: the kernel refused to show a link.
    """
    firsts = {each.addresses[0].network: each for each in reversed(records)}
    ordered = {each.key: each for each in (*firsts.values(), *records)}.values()
    with ExitStack() as resources, RouteSocket() as host:
        unknown, senders = Namespaces(host, files), []
        for record in islice(as_found(ordered), SENDERS_MAX):
            if (end := find_link(host, record.host_ifname)) is None:
                continue
            try:
                netns = _recorded_netns(record, files) or unknown.of(end)
            except WeftError:  # The container has just ended, or this process cannot see it.
                continue
            resources.enter_context(netns)
            label, mtu = label_of(record), record.mtu
            senders.append(
                Sender(label, record.ifname, end.name, record.addresses, mtu, resources, netns)
            )
        yield senders


def _recorded_netns(record: Attachment, files: HostFiles) -> Netns | None:
    """Open the namespace at the record's path, unless that path now leads elsewhere."""
    with suppress(WeftError):
        if record.netns:
            netns = files.netns(record.netns)
            if netns.ident == record.netns_id:
                return netns
            netns.close()
    return None
