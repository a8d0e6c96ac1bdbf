"""The state of Docker's endpoints, with one record for each.

A record's setup is kept in the state file, because Docker passes a container's ports only once, and
its API may be down when the node starts.

Source of truth: docs/protocol/docker.md#endpoints, #routes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from ipaddress import IPv4Address, IPv6Address, IPv6Interface, ip_address
from typing import Final

import anyio
import msgspec
from msgspec.structs import replace

from weftnet.base.ip import Address
from weftnet.containers.records import Attachment
from weftnet.containers.runtimes.description import HostPort
from weftnet.docker.messages import EndpointOptions, PortBinding
from weftnet.docker.ports import Forward, ipv4_forwards, ipv6_forwards, proxy_forwards
from weftnet.host.firewall.ports import Published, Reach
from weftnet.linux.devices import is_missing
from weftnet.linux.interface_names import host_ifname
from weftnet.state.store import StateStore
from weftnet.state.table import json_table

_PREFIX: Final = "docker-endpoint:"


def port_of(endpoint: str) -> str:
    """Return the name of an endpoint's host end."""
    return host_ifname(endpoint, "", legacy=True)


class Setup(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the node configures for an endpoint in Docker's stead; mostly nothing, ``Setup()``.

    - ``placed``: the node configures the interface.
    - ``host``, ``gateway``: next hops that Docker does not set, in the ring's form.
    - ``link_hop``, ``routed``: without these, the next hop for IPv6, and the address to which the
      host has a route (:mod:`weftnet.docker.host_routes`).
    - ``bindings``: the ports that the container publishes.
    - ``ipv6``: the endpoint's address on a network with ``--ipv6``.
    - ``leads``: whether Docker would choose this endpoint as gateway; None until it is asked.
    - ``forwards``: the ports that the host forwards to ``ipv6``, if ``is_forwarded``.
    - ``ipv4``, ``forwards4``, ``is_forwarded4``: the same for IPv4, on an isolated network. A
      container that an earlier release has started has none, and keeps Docker's translation.
    - ``is_guarded``: see :class:`Published`; false for such a container.
    - ``proxied``: the address on ``docker_gwbridge`` to which Docker's proxy connects.
    - ``former_host``: the gateway that Docker has stored, from which the host has moved away.
    - ``defaults``: the IP versions whose default route has been added, and so is not added again.
    """

    placed: bool = False
    host: IPv4Address | None = None
    gateway: IPv4Address | None = None
    link_hop: IPv6Address | None = None
    routed: IPv6Interface | None = None
    bindings: tuple[PortBinding, ...] = ()
    ipv6: IPv6Address | None = None
    leads: bool | None = None
    forwards: tuple[Forward, ...] = ()
    is_forwarded: bool = False
    ipv4: IPv4Address | None = None
    forwards4: tuple[Forward, ...] = ()
    is_forwarded4: bool = False
    is_guarded: bool = False
    proxied: IPv4Address | None = None
    former_host: IPv4Address | None = None
    defaults: frozenset[int] = frozenset()

    @property
    def hop(self) -> IPv4Address | None:
        """The next hop of the endpoint's default route."""
        return self.gateway or self.host

    @property
    def has_hop(self) -> bool:
        """True if the node sets a default route of any family."""
        return bool(self.hop or self.link_hop)

    @property
    def is_translated(self) -> bool:
        """True if the host translates ports of any family."""
        return self.is_forwarded or self.is_forwarded4

    def with_ports(self, reserved: Mapping[str, list[HostPort]]) -> Setup:
        """Return the setup with the host ports that Docker has reserved."""
        return replace(
            self,
            forwards=ipv6_forwards(self.bindings, reserved) if self.ipv6 else (),
            forwards4=ipv4_forwards(reserved) if self.ipv4 else (),
        )

    def published(self) -> Iterator[Published]:
        """Yield the translations for the host's packet filter."""
        if self.is_forwarded and self.ipv6 is not None:
            yield from self._published(self.forwards, self.ipv6, Reach.ALL)
        if self.is_forwarded4 and self.ipv4 is not None:
            yield from self._published(self.forwards4, self.ipv4, Reach.EXCEPT_LOOPBACK)
            if self.proxied is not None:
                of_proxy = proxy_forwards(self.bindings, self.proxied)
                yield from self._published(of_proxy, self.ipv4, Reach.FROM_HOST)

    def _published(
        self, forwards: Iterable[Forward], to: Address, reach: Reach
    ) -> Iterator[Published]:
        for one in forwards:
            outside = one.protocol, ip_address(one.host_ip), one.host_port
            yield Published(
                *outside, to, one.port, one.count, reach=reach, is_guarded=self.is_guarded
            )


class Endpoint(msgspec.Struct, eq=False):
    """An endpoint, by the name ``port`` of its host end.

    - ``setup``: only :meth:`EndpointTable.configure` changes it.
    - ``options``: those of CreateEndpoint; Join has only those of the container.
    - ``sandbox``: the path of its container's namespace, from Join to Leave.
    - ``network``: the name of its network, by which Docker ranks gateways; "" after a restart.
    - ``needs_altname``: its interface would have been ``ethweN``, but has another prefix.
    - ``is_ethwe``: its interface gets such a name, which must be free until then.
    - ``has_left``: Docker has called Leave, which a late description must not undo.
    - ``awaits_placement``: the node has yet to configure its interface.
    - ``is_settled``: Docker has called EndpointOperInfo since Join.
    - ``is_unique``: Docker has described its container, which is no replica.
    - ``problem``: why the node's work in its container has failed; each comparison repeats it.
    - ``deleted``: exists from DeleteEndpoint on, and is set when the detach is over.
    """

    port: str
    setup: Setup = Setup()
    options: EndpointOptions = EndpointOptions()
    sandbox: str = ""
    network: str = ""
    needs_altname: bool = False
    is_ethwe: bool = False
    has_left: bool = False
    awaits_placement: bool = False
    is_settled: bool = False
    is_unique: bool = False
    problem: str = ""
    deleted: anyio.Event | None = None

    @property
    def has_setup(self) -> bool:
        """True if the node configures anything in Docker's stead."""
        return self.setup != Setup()


class EndpointTable:
    """The owner of all records. ``publish`` gets their forwarded ports, at once and on changes.

    Raises:
        ConfigError: the state file cannot be read or written.
    """

    def __init__(self, state: StateStore, publish: Callable[[Iterable[Published]], None]) -> None:
        self._stored = json_table(state, _PREFIX, Setup)
        self._publish = publish
        #: The ports whose setup differs from the stored one; at first those that are gone.
        self._unsaved = set(filter(is_missing, self._stored.texts()))
        self._by_port = {
            port: Endpoint(port, setup)
            for port, setup in self._stored.load().items()
            if port not in self._unsaved
        }
        self._publish_all()

    def __iter__(self) -> Iterator[Endpoint]:
        return iter([*self._by_port.values()])

    async def await_deletions(self) -> None:
        """Wait for the detaches that have begun, whose addresses Docker takes for free."""
        for done in [each.deleted for each in self if each.deleted is not None]:
            await done.wait()

    def is_unique(self, record: Attachment) -> bool:
        """Return whether an attachment is the endpoint of a container that is no replica."""
        return (found := self.get(record.host_ifname)) is not None and found.is_unique

    def get(self, port: str) -> Endpoint | None:
        """Return the record with this host end."""
        return self._by_port.get(port)

    def add(self, port: str) -> Endpoint:
        """Return the record with this host end, which is new unless it exists."""
        return self._by_port.setdefault(port, Endpoint(port))

    def remove(self, endpoint: Endpoint) -> None:
        """Forget an endpoint."""
        self.configure(endpoint, Setup())
        self._by_port.pop(endpoint.port, None)

    def routed(self) -> set[IPv6Interface]:
        """Return the addresses that need a host route."""
        return {each.setup.routed for each in self if each.setup.routed}

    def configure(self, endpoint: Endpoint, setup: Setup) -> None:
        """Change the setup of an endpoint; :meth:`save` stores it."""
        if (before := endpoint.setup) == setup:
            return
        if not endpoint.has_setup and endpoint.port in self._by_port:  # it is the newest now
            self._by_port[endpoint.port] = self._by_port.pop(endpoint.port)
        endpoint.setup = setup
        self._unsaved.add(endpoint.port)
        if before.is_translated or setup.is_translated:
            self._publish_all()

    async def save(self) -> None:
        """Write the changes to the state file."""
        if changes := {port: self._to_store(port) for port in self._unsaved}:
            await self._stored.commit(changes)
            outdated = {port for port, stored in changes.items() if self._to_store(port) != stored}
            self._unsaved = (self._unsaved - changes.keys()) | outdated

    def _to_store(self, port: str) -> Setup | None:
        endpoint = self._by_port.get(port)
        return endpoint.setup if endpoint is not None and endpoint.has_setup else None

    def _publish_all(self) -> None:
        # the newest first: an older endpoint with the same port is one that Docker has lost
        self._publish(one for each in reversed([*self]) for one in each.setup.published())
