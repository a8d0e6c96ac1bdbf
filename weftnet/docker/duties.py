"""What the node does for an endpoint in Docker's stead, kept in the state file.

Docker passes a container's ports only once, and its API may be down when the node starts.

Source of truth: docs/protocol/docker.md#routes.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from ipaddress import IPv4Address, IPv6Address, IPv6Interface
from typing import Final

import anyio
import anyio.to_thread
import msgspec

from weftnet.docker.messages import PortBinding
from weftnet.docker.ports import Forward
from weftnet.host.firewall.ports import Published
from weftnet.linux.devices import is_missing
from weftnet.state.store import StateStore

_PREFIX: Final = "docker-endpoint:"


class Duty(msgspec.Struct, frozen=True, omit_defaults=True):
    """The node's share of an endpoint. Most endpoints have none, which is ``Duty()``.

    - ``placed``: the node configures the interface.
    - ``host``, ``gateway``: next hops that Docker does not set, in the ring's form.
    - ``link_hop``, ``routed``: without these, the next hop for IPv6, and the address to which the
      host has a route (:mod:`weftnet.docker.host_routes`).
    - ``bindings``: the ports that the container publishes.
    - ``ipv6``: the endpoint's address on a network with ``--ipv6``.
    - ``leads``: whether Docker would choose this endpoint as gateway; None until it is asked.
    - ``outranks``: it leads by a higher priority than that of Docker's gateway.
    - ``forwards``: the ports that the host forwards to ``ipv6``, if ``is_forwarded``.
    """

    placed: bool = False
    host: IPv4Address | None = None
    gateway: IPv4Address | None = None
    link_hop: IPv6Address | None = None
    routed: IPv6Interface | None = None
    bindings: tuple[PortBinding, ...] = ()
    ipv6: IPv6Address | None = None
    leads: bool | None = None
    outranks: bool = False
    forwards: tuple[Forward, ...] = ()
    is_forwarded: bool = False

    @property
    def hop(self) -> IPv4Address | None:
        """The next hop of the endpoint's default route."""
        return self.gateway or self.host

    @property
    def has_hop(self) -> bool:
        """True if the node sets a default route of any family."""
        return bool(self.hop or self.link_hop)


class Duties:
    """The duties by the names of host ends. ``publish`` gets their ports, at once and on changes.

    Raises:
        ConfigError: the state file cannot be read or written.
    """

    def __init__(self, state: StateStore, publish: Callable[[Iterable[Published]], None]) -> None:
        self._state = state
        self._publish = publish
        self._lock = anyio.Lock()
        self._by_port: dict[str, Duty] = {}
        self._unsaved: set[str] = set()
        for key, value in state.rows("SELECT * FROM setting WHERE key GLOB ?", (f"{_PREFIX}*",)):
            if is_missing(port := key.removeprefix(_PREFIX)):
                self._unsaved.add(port)
                continue
            with contextlib.suppress(msgspec.DecodeError):
                self._by_port[port] = msgspec.json.decode(
                    value, type=Duty, dec_hook=lambda kind, text: kind(text)
                )
        self._publish_all()

    def __contains__(self, port: str) -> bool:
        return port in self._by_port

    def ports(self) -> list[str]:
        """List the host ends that have a duty."""
        return list(self._by_port)

    def routed(self) -> set[IPv6Interface]:
        """Return the addresses that need a host route."""
        return {duty.routed for duty in self._by_port.values() if duty.routed}

    def get(self, port: str) -> Duty:
        """Return the duty for a host end."""
        return self._by_port.get(port, Duty())

    def put(self, port: str, duty: Duty) -> None:
        """Set the duty for a host end; :meth:`save` stores it."""
        if (before := self.get(port)) != duty:
            self._by_port[port] = duty
            if duty == Duty():
                del self._by_port[port]
            self._unsaved.add(port)
            if before.is_forwarded or duty.is_forwarded:
                self._publish_all()

    async def save(self) -> None:
        """Write the changes to the state file."""
        async with self._lock:
            for port in list(self._unsaved):
                duty = self.get(port)
                await anyio.to_thread.run_sync(self._write, _PREFIX + port, duty)
                if self.get(port) == duty:
                    self._unsaved.discard(port)

    def _write(self, key: str, duty: Duty) -> None:
        if duty == Duty():
            self._state.forget_setting(key)
        else:
            self._state.set_setting(key, msgspec.json.encode(duty, enc_hook=str).decode())

    def _publish_all(self) -> None:
        # the newest first: an older endpoint with the same port is one that Docker has lost
        self._publish(
            Published(one.protocol, one.host_ip, one.host_port, duty.ipv6, one.port, one.count)
            for duty in reversed(self._by_port.values())
            if duty.is_forwarded and duty.ipv6 is not None
            for one in duty.forwards
        )
