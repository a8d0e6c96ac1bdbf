"""LocalNames stores this host's DNS names in the state file, and publishes them to the mesh.

Each name has an *owner*, usually a container, which is identified by an ``ident``. A name is in the
replicated table only while its owner exists. A container's names are removed when its interfaces
disappear, no matter how the container has ended. While the node has disconnected an interface
because its address is a duplicate, that interface has no names either.

To save work, an update covers only the owners that have changed. Such methods take ``idents``,
where None means all owners.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

import msgspec
from anyio.abc import TaskGroup
from msgspec.structs import replace

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Interface
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.contract.networks import NetworkEndpoint
from weftnet.nameserver.channel import NameChannel
from weftnet.nameserver.domain import Domain, is_hostname
from weftnet.nameserver.holders import Holders
from weftnet.nameserver.registry import EXPOSE, NameRegistry, Row, owner_of
from weftnet.nameserver.store import NameStore

log = logging.getLogger(__name__)


class AttachedContainer(msgspec.Struct, frozen=True):
    """An attached container's addresses, and whether any of its interfaces is connected.

    The ``unreachable`` addresses are on an interface that is gone, or that the node keeps down.
    ``since_s`` is the time of the attach, in seconds since 1970.
    """

    addresses: frozenset[int]
    unreachable: frozenset[int] = frozenset()
    is_connected: bool = False
    since_s: float = 0.0


class EndpointNames(msgspec.Struct, frozen=True):
    """The names of one interface. The first of ``names`` is its primary name.

    The ``unlisted`` names resolve only on the interface's network, and are not put in the domain.
    """

    addresses: tuple[Interface, ...]
    names: tuple[str, ...]
    unlisted: tuple[str, ...] = ()


#: Maps a container and an address to names without the domain, with the primary name first.
ShortNames = Mapping[tuple[str, int], Sequence[str]]
#: The idents of some owners of names; None means all owners.
Idents = Collection[str] | None


class Host(Protocol):
    """What LocalNames needs to know about the host's containers."""

    def attached(self, idents: Idents) -> dict[str, AttachedContainer]:
        """Return those of the containers ``idents`` that are attached, by container ID."""

    def names_of(self, ident: str) -> Iterable[str]:
        """Return the default names for a container that was attached without names. May block."""

    def endpoints(self, idents: Idents, names: ShortNames) -> list[NetworkEndpoint]:
        """Return the endpoints of the containers ``idents``, with their ``names``."""

    def announce(
        self, idents: Idents, endpoints: list[NetworkEndpoint]
    ) -> Mapping[tuple[str, int], str]:
        """Announce the ``endpoints`` of the containers ``idents`` to all hosts.

        Return the name of the isolated network of each (container, address) that is on one.
        """

    def runs(self, ident: str) -> bool | None:
        """Return whether another program's container is running, or None if unknown. May block."""


class LocalNames:
    """The names of this host. Each name is published on the channel of its address's family.

    Raises:
        ConfigError: the stored names cannot be read.
    """

    def __init__(
        self,
        channels: Sequence[NameChannel],
        domain: Domain,
        store: NameStore,
        host: Host,
        holders: Holders,
    ) -> None:
        #: Emitted with two arguments: the owners that have changed, and those among them that are
        #: containers which another program has attached.
        self.unmanaged_changed = Signal[[Idents, list[str]]]()
        #: Emitted with the owner whenever a name is registered, even if it has the name already.
        self.registered = Signal[[str]]()
        #: Called before a container is named. True means that it does not count as ready until
        #: :meth:`set_ready` says so.
        self.awaits_readiness: Callable[[str], bool] = lambda _: False
        #: Retries a write of the state file that has failed. NameService runs it.
        self.saver = Reconciler("store DNS records", self._save)
        self._channels = channels
        self._domain = domain
        self._store = store
        self._host = host
        self._holders = holders
        self._registry = NameRegistry(store.load())
        self._exposed: Collection[int] = ()
        self._awaiting_names: set[str] = set()

    async def sync(self, idents: Idents, exposed: Collection[int], tasks: TaskGroup) -> None:
        """Update the names from these containers, and from the addresses of ``weft expose``."""
        self._exposed = exposed
        idents = None if idents is None else {*idents, EXPOSE}
        attached = {ident: found.addresses for ident, found in self._host.attached(idents).items()}
        for ident in self._registry.sync(attached, idents):
            if ident not in self._awaiting_names:
                self._awaiting_names.add(ident)
                tasks.start_soon(
                    keep_running, "name a container", partial(self._give_default_names, ident)
                )
        self._apply(idents)
        await self._try_to_save()

    async def forget(self, ident: str) -> None:
        """Remove the names of an ended container, unless this node has attached it meanwhile."""
        if self._attached(ident) is None:
            self._registry.forget(ident)
            self._apply([ident])
            await self._try_to_save()

    async def runs(self, ident: str) -> bool | None:
        """Return whether a container runs; None if that is unknown."""
        if self._attached(ident) is not None:
            return True
        return await run_in_thread(self._host.runs, ident)

    async def name_container(self, ident: str, names: Iterable[str]) -> None:
        """Give an attached container these names. The first one becomes its primary name.

        Raises:
            ConfigError: the names do not fit into the table; nothing was changed.
        """
        if (attached := self._attached(ident)) is not None:
            full = [found for name in names if (found := self._domain.of_container(name))]
            self._require_room(ident, {Row(one, at) for one in full for at in attached.addresses})
            self._withhold(ident)
            self._registry.name(ident, full, attached.addresses)
            if full:
                self._registry.set_primary(ident, full[0])
            self._apply([ident])
            await self._try_to_save()

    async def name_endpoints(
        self, ident: str, endpoints: Sequence[EndpointNames], former: Iterable[str] = ()
    ) -> None:
        """Name the interfaces of an attached container; it loses the ``former`` names."""
        if (attached := self._attached(ident)) is None:
            return
        rows, listed = set(), []
        for endpoint in endpoints:
            full = [*filter(None, map(self._domain.of_container, endpoint.names))]
            bare = {name.rstrip(".").lower() for name in endpoint.unlisted}
            bare -= {self._domain.short(name).lower() for name in full}
            names = [*full, *(name for name in bare if is_hostname(f"{name}."))]
            addresses = attached.addresses.intersection(map(int, endpoint.addresses))
            rows |= {Row(name, address) for name in names for address in addresses}
            listed += full
        self._withhold(ident)
        self._registry.name_endpoints(
            ident, rows, {*filter(None, map(self._domain.of_container, former))}
        )
        if listed:
            self._registry.set_primary(ident, listed[0])
        self._apply([ident])
        await self._try_to_save()

    async def set_ready(self, ident: str, *, is_ready: bool) -> None:
        """Record whether an attached container can serve clients. Call this before it is named."""
        if is_ready != self._registry.is_ready(ident) and self._attached(ident) is not None:
            self._registry.set_ready(ident, is_ready=is_ready)
            self._apply([ident])
            await self._try_to_save()

    async def claim(self, ident: str) -> None:
        """Make a container the holder of its names, in place of its copies on other hosts.

        Raises:
            ConfigError: the container is not attached, or the disk write failed.
        """
        if not (endpoints := self._host.endpoints([ident], {})):
            raise ConfigError(f'container "{ident}" is not attached on this host')
        self._holders.claim(each for each in endpoints if each.unique)
        self._apply([ident])
        await self._save()

    def end_learning(self) -> None:
        """Decide about the containers that have started before the peers' endpoints arrived."""
        self._holders.has_learned = True
        self._apply(None)
        self.saver.request()

    def remarks(self, ident: str, names: Iterable[str]) -> Iterator[str]:
        """Yield a remark for each name that is invalid, or that other containers have too."""
        for name in dict.fromkeys(names):
            if (full := self._domain.of_container(name)) is None:
                if not name.endswith("."):  # A full name in another domain needs no remark.
                    yield f'"{name}" is not registered: it is not a valid DNS name'
            elif others := self._containers_named(full) - {ident}:
                count = (
                    "another container" if len(others) == 1 else f"{len(others)} other containers"
                )
                yield f"{full.rstrip('.')} also resolves to {count}"

    async def add(self, ident: str, name: str, address: int) -> bool:
        """Add a single name; return False if it is not in the domain.

        Raises:
            ConfigError: the table is full, or the disk write failed; nothing was changed.
        """
        if (full := self._domain.of_user(name)) is None:
            return False
        self.registered.emit(ident)
        row, owner = Row(full, address), owner_of(ident, full)
        if not self._registry.has(owner, row):
            self._require_room(owner, [row])
            self._registry.add(owner, row)
            self._apply([owner])  # before the write, so that concurrent requests count this name
            try:
                await self._save()
            except ConfigError:
                self._apply(self._registry.remove(ident, full, address))
                raise
        return True

    async def remove(self, ident: str | None, name: str | None, address: int | None) -> None:
        """Remove the names that match every argument that is not None.

        Raises:
            ConfigError: the disk write failed. It is retried later, but if the node restarts
                before that, the names come back.
        """
        full = None if name is None else self._domain.of_user(name)
        if name is None or full is not None:
            self._apply(self._registry.remove(ident, full, address))
            await self._save()

    # --- internals -------------------------------------------------------------------------------

    def _attached(self, ident: str) -> AttachedContainer | None:
        return self._host.attached([ident]).get(ident)

    def _withhold(self, ident: str) -> None:
        if self.awaits_readiness(ident):
            self._registry.set_ready(ident, is_ready=False)

    def _require_room(self, ident: str, rows: Iterable[Row]) -> None:
        new = [row.address for row in rows if not self._registry.has(ident, row)]
        for table in (channel.table for channel in self._channels):
            table.require_room(sum(address in table.numbers for address in new))

    def _containers_named(self, full: str) -> set[str]:
        return {name.container for channel in self._channels for name in channel.table.lookup(full)}

    async def _give_default_names(self, ident: str) -> None:
        """Find the names of a container for which none were given."""
        names = await run_in_thread(self._host.names_of, ident)
        self._awaiting_names.discard(ident)
        try:
            if ident not in self._registry:
                await self.name_container(ident, names)
        except ConfigError as err:
            log.warning("cannot register name", extra=kv(container=ident, err=err))

    async def _try_to_save(self) -> None:
        """Store the changes; names are served even if that fails."""
        with suppress(ConfigError):
            await self._save()

    async def _save(self) -> None:
        changes = self._registry.take_changes()
        standings = self._holders.take_changes()
        try:
            await self._store.save(changes, standings)
        except BaseException:  # also a cancellation, which withdraws the write
            self._registry.mark_unsaved(changes)
            self._holders.unsaved.update(standings)
            if not self.saver.last_error:
                self.saver.request()
            raise

    def _apply(self, idents: Idents) -> None:
        """Update the endpoints and the table entries of the owners ``idents`` from the registry."""
        self.unmanaged_changed.emit(idents, self._registry.others(idents))
        attached = self._host.attached(idents)
        ended = {ident for ident, found in attached.items() if not found.is_connected}
        unreachable = {(ident, one) for ident in attached for one in attached[ident].unreachable}
        active = [
            (name.lower() != self._registry.primary(ident), name, ident, address)
            for name, ident, address in self._registry.active(ended, self._exposed, idents)
            if (ident, address) not in unreachable
        ]
        short: dict[tuple[str, int], list[str]] = {}
        for _, name, ident, address in sorted(active):
            short.setdefault((ident, address), []).append(self._domain.short(name).lower())
        endpoints = [
            self._holders.decide(
                replace(each, ready=self._registry.is_ready(each.container)),
                attached[each.container].since_s,
            )
            for each in self._host.endpoints(idents, short)
        ]
        isolated = self._host.announce(idents, endpoints)
        ceded = {(one.container, int(at)): one.ceded for one in endpoints for at in one.addresses}
        listed = {
            (full, ident, address): is_alias
            for is_alias, name, ident, address in sorted(active, reverse=True)
            if self._domain.short(name).lower() not in ceded.get((ident, address), ())
            if (full := self._listed(name, isolated.get((ident, address), "")))
        }
        for channel in self._channels:
            numbers = channel.table.numbers
            of_family = {key: found for key, found in listed.items() if key[2] in numbers}
            self._announce(channel, idents, of_family)

    def _listed(self, name: str, network: str) -> str | None:
        """Return the form that a name has in the table; None if the name is outside the domain.

        ``network`` is the isolated network of the name's address, or "". On an isolated network a
        single label such as ``db`` becomes ``db.NETWORK``. The reason is that Weave Net serves
        the whole table to every client, so a plain ``db`` would resolve on other networks too.
        """
        if not name.endswith("."):
            return None
        if not network or "." in (short := self._domain.short(name)):
            return name
        return self._domain.of_container(f"{short}.{network}")

    def _announce(
        self, channel: NameChannel, idents: Idents, active: Mapping[tuple[str, str, int], bool]
    ) -> None:
        """Update a channel's table. ``active`` maps each wanted entry to whether it is an alias."""
        primary = {(full.lower(), *rest) for (full, *rest), alias in active.items() if not alias}
        own = {(name.hostname.lower(), *name[2:]): name for name in channel.table.own(idents)}
        wanted = {(full.lower(), ident, address): full for full, ident, address in active}
        channel.remove([name for key, name in own.items() if key not in wanted])
        for key in wanted.keys() - own.keys():
            try:
                channel.add(wanted[key], *key[1:])
            except ConfigError as err:
                log.warning("cannot register name", extra=kv(container=key[1], err=err))
        channel.rank(
            {
                name: (name.hostname.lower(), *name[2:]) not in primary
                for name in channel.table.own(idents)
                if self._registry.primary(name.container)
            }
        )
