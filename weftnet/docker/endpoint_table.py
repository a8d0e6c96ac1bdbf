"""The table of Docker's endpoints, with one record for each endpoint.

An endpoint connects one container to one network by a veth pair. Its record includes its *setup*:
the interface, routes and published ports that the node configures instead of Docker. Setups are
kept in the state file, because Docker passes a container's published ports only once, and because
its API may be down when the node starts.

Ref: docs/protocol/docker.md#endpoints, #routes.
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
    """Return the name of the host's end of an endpoint's veth pair."""
    return host_ifname(endpoint, "", legacy=True)


class Setup(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the node configures for an endpoint instead of Docker. Most setups are empty.

    - ``placed``: the node moves the interface into the container and configures it.
    - ``host``, ``gateway``: the host's address and the network's gateway, in the IPv4 form that
      IPAM records. They are the next hops that Docker does not set.
    - ``is_fallback``: the network is open and has no gateway. ``host`` serves only the published
      ports, and replaces only the default route through ``docker_gwbridge``.
    - ``link_hop``: the bridge's link-local address, which is the IPv6 next hop if there is neither
      ``host`` nor ``gateway`` (see :mod:`weftnet.docker.host_routes`).
    - ``routed``: the endpoint's IPv6 address, to which the host has a route if ``link_hop`` is set.
    - ``bindings``: the ports that the container publishes.
    - ``ipv6``: the endpoint's address on a network with ``--ipv6``.
    - ``leads``: whether Docker would choose this endpoint for the container's default route. It
      is None until the node has asked Docker's API.
    - ``forwards``: the ports that the host forwards to ``ipv6`` while ``is_forwarded`` is true.
    - ``ipv4``, ``forwards4``, ``is_forwarded4``: the same for IPv4. They are unset if the host has
      no address in the network, or if the stored endpoint lacks them; Docker then translates the
      container's ports.
    - ``only_proxy``: Docker has no NAT rules. The host's input rules then decide who reaches
      Docker's proxy, so the host translates only the proxy's connections.
    - ``has_loopback``: the host also translates connections to 127.0.0.0/8.
    - ``is_guarded``: the default policy of the host's forward chains applies to the published ports
      (see :class:`Published`). It is false if the stored endpoint lacks it.
    - ``proxied``: the address on ``docker_gwbridge`` to which Docker's proxy connects.
    - ``former_host``: a former address of the host, which Docker still has stored as the gateway.
    - ``defaults``: the IP versions for which the node has added a default route. If the container
      deletes such a route, the node does not add it again.
    """

    placed: bool = False
    host: IPv4Address | None = None
    gateway: IPv4Address | None = None
    is_fallback: bool = False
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
    only_proxy: bool = False
    has_loopback: bool = False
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

    def offers_gateway(self, priority: int) -> bool:
        """Return whether an endpoint with this gateway priority competes with other gateways."""
        return bool(self.hop and not self.is_fallback) or (self.has_hop and priority > 0)

    def with_ports(self, reserved: Mapping[str, list[HostPort]]) -> Setup:
        """Return the setup with the host ports that Docker has reserved."""
        return replace(
            self,
            forwards=ipv6_forwards(self.bindings, reserved) if self.ipv6 else (),
            forwards4=ipv4_forwards(reserved) if self.ipv4 and not self.only_proxy else (),
        )

    def published(self) -> Iterator[Published]:
        """Yield the published ports that the host's packet filter has to translate (DNAT)."""
        if self.is_forwarded and self.ipv6 is not None:
            yield from self._published(self.forwards, self.ipv6, Reach.ALL)
        if self.is_forwarded4 and self.ipv4 is not None:
            reach = Reach.ALL if self.has_loopback else Reach.EXCEPT_LOOPBACK
            yield from self._published(self.forwards4, self.ipv4, reach)
            if self.proxied is not None:
                of_proxy = proxy_forwards(self.bindings, self.proxied)
                yield from self._published(of_proxy, self.ipv4, Reach.FROM_HOST)

    def _published(
        self, forwards: Iterable[Forward], to: Address, reach: Reach
    ) -> Iterator[Published]:
        for forward in forwards:
            outside = forward.protocol, ip_address(forward.host_ip), forward.host_port
            yield Published(
                *outside, to, forward.port, forward.count, reach=reach, is_guarded=self.is_guarded
            )


class Endpoint(msgspec.Struct, eq=False):
    """The record of an endpoint. ``port`` is the name of the host's end of its veth pair.

    - ``setup``: what the node configures. Only :meth:`EndpointTable.configure` changes it.
    - ``options``: the options of CreateEndpoint. Join passes only the container's options.
    - ``sandbox``: the path of the container's namespace, from Join to Leave.
    - ``network``: the network's name, by which Docker ranks gateways; "" after a node restart.
    - ``needs_altname``: the interface has another prefix than ``ethwe``, and gets ``ethweN`` as an
      alternative name.
    - ``is_ethwe``: Docker names the interface ``ethweN``, and would fail if another interface had
      that name as an alternative name.
    - ``has_left``: Docker has called Leave. A late response of its API must not undo that.
    - ``awaits_placement``: the node has yet to configure the interface.
    - ``is_settled``: Docker has called EndpointOperInfo since Join.
    - ``is_unique``: Docker has described the container, and the container is not a replica (it has
      no label that lets containers on other hosts have the same names).
    - ``problem``: why the node failed to configure the container. The node tries again each time
      it compares its records with Docker's.
    - ``deleted``: an event that DeleteEndpoint creates, and that is set when the detach is over.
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
        """True if the node configures anything instead of Docker."""
        return self.setup != Setup()


class EndpointTable:
    """The owner of all endpoint records.

    ``publish`` receives the forwarded ports of all endpoints, at once and after each change.

    Raises:
        ConfigError: the state file cannot be read or written.
    """

    def __init__(self, state: StateStore, publish: Callable[[Iterable[Published]], None]) -> None:
        self._stored = json_table(state, _PREFIX, Setup)
        self._publish = publish
        #: The host ends whose setup differs from the stored one. At first, these are the stored
        #: host ends that no longer exist.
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
        """Wait for the detaches in progress. Docker already regards their addresses as free."""
        for done in [each.deleted for each in self if each.deleted is not None]:
            await done.wait()

    def is_unique(self, record: Attachment) -> bool:
        """Return whether an attachment is the endpoint of a container that is not a replica."""
        return (found := self.get(record.host_ifname)) is not None and found.is_unique

    def get(self, port: str) -> Endpoint | None:
        """Return the record with this host end."""
        return self._by_port.get(port)

    def add(self, port: str) -> Endpoint:
        """Return the record with this host end, creating it if necessary."""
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
        if not endpoint.has_setup and endpoint.port in self._by_port:  # move it to the end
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
        # List the newest endpoint first. If an older one publishes the same port, Docker has lost
        # track of the older one.
        self._publish(
            ports for endpoint in reversed([*self]) for ports in endpoint.setup.published()
        )
