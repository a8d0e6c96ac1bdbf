"""Requests that are repeated until they get a response, and the senders of such requests. Blocking.

A sender is a container of this host, or the host itself. Its sockets are opened in its network
namespace, so their packets pass its interface, the bridge and the packet filter as its own do.
"""

from __future__ import annotations

import select
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import islice
from typing import Final, TypeVar

from weftnet.base.errors import WeftError
from weftnet.base.ip import Address, Family, Interface
from weftnet.containers.mtus import Namespaces
from weftnet.containers.records import Attachment
from weftnet.host.files import HostFiles
from weftnet.linux.links import find_link
from weftnet.linux.netns import Netns
from weftnet.linux.rtnetlink import RouteSocket

_T = TypeVar("_T")

#: The most containers that send probes.
SENDERS_MAX: Final = 8
INTERVAL_S: Final = 0.25
_READ_LEN: Final = 512
_READS_MAX: Final = 256


@dataclass(eq=False)
class Probe:
    """A request to the socket address ``to``, and its outcome.

    ``is_refused`` means that the sender's own packet filter does not let the request out.
    """

    sock: socket.socket
    request: bytes
    to: tuple[str, int]
    is_response: Callable[[bytes], bool]
    is_answered: bool = False
    is_refused: bool = False


def exchange(probes: Iterable[Probe], timeout_s: float) -> None:
    """Send the probes again and again, until all are answered or the time is over."""
    pending, deadline = list(probes), time.monotonic() + timeout_s
    while pending and (now := time.monotonic()) < deadline:
        for probe in pending:
            try:
                probe.sock.sendto(probe.request, probe.to)
            except OSError as err:  # a request that the kernel cannot send is a lost one
                probe.is_refused = isinstance(err, PermissionError)
        _receive(pending, min(now + INTERVAL_S, deadline))
        pending = [each for each in pending if not each.is_answered]


def _receive(probes: Sequence[Probe], until: float) -> None:
    waiting: defaultdict[int, list[Probe]] = defaultdict(list)
    poller = select.poll()
    for probe in probes:
        waiting[probe.sock.fileno()].append(probe)
        poller.register(probe.sock, select.POLLIN)
    # responses that have arrived count even if this thread has got no CPU time until now
    while events := poller.poll(max(0.0, until - time.monotonic()) * 1000):
        for fd, _ in events:
            with suppress(OSError):  # nothing is left, or the socket reports an ICMP error
                for _ in range(_READS_MAX):
                    data = waiting[fd][0].sock.recv(_READ_LEN)
                    for probe in waiting[fd]:
                        probe.is_answered = probe.is_answered or probe.is_response(data)
        if time.monotonic() >= until or all(each.is_answered for each in probes):
            return


@dataclass(frozen=True, eq=False)
class Sender:
    """An interface on the overlay; ``netns`` is None for the host's own bridge.

    ``port`` is the host's end of it. Its sockets are closed with ``resources``.
    """

    label: str
    ifname: str
    port: str
    addresses: tuple[Interface, ...]
    mtu: int
    resources: ExitStack
    netns: Netns | None = None

    def run(self, function: Callable[[], _T]) -> _T:
        """Call a function in the sender's network namespace. Raises as :meth:`Netns.run`."""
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


def label_of(record: Attachment) -> str:
    """Return the name by which people know a container."""
    return record.label or record.container[:12]


@contextmanager
def open_senders(records: Sequence[Attachment], files: HostFiles) -> Iterator[list[Sender]]:
    """Enter some of these containers, at first one of each subnet.

    Raises:
        NetlinkError: the kernel refused to show a link.
    """
    firsts = {each.addresses[0].network: each for each in reversed(records)}
    ordered = {each.key: each for each in (*firsts.values(), *records)}.values()
    with ExitStack() as resources, RouteSocket() as host:
        unknown, senders = Namespaces(host, files), []
        for record in islice(ordered, SENDERS_MAX):
            if (end := find_link(host, record.host_ifname)) is None:
                continue
            try:
                netns = _recorded_netns(record, files) or unknown.of(end)
            except WeftError:  # the container has just ended, or this process cannot see it
                continue
            resources.enter_context(netns)
            label, mtu = label_of(record), record.mtu or end.mtu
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
