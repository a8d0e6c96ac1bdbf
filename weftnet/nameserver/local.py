"""The names of this host: kept in the state file, and in the table while their owner exists.

The names of a container end with its interfaces, however the container has ended. A change
is applied for the owners that it concerns: ``idents``, where None stands for all.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

import msgspec
from anyio.abc import TaskGroup

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Interface
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.linux.devices import index_of
from weftnet.nameserver.channel import NameChannel
from weftnet.nameserver.domain import Domain, is_hostname
from weftnet.nameserver.registry import EXPOSE, NameRegistry, Row
from weftnet.nameserver.store import NameStore

log = logging.getLogger(__name__)


class Attached(msgspec.Struct, frozen=True):
    """An attached container: its addresses, and the host ends of its interfaces."""

    addresses: frozenset[int]
    links: frozenset[str]


class EndpointNames(msgspec.Struct, frozen=True):
    """The names of one interface, its own first. The ``unlisted`` stay out of the domain."""

    addresses: tuple[Interface, ...]
    names: tuple[str, ...]
    unlisted: tuple[str, ...] = ()


#: Names without the domain, the own name first, by container and address.
ShortNames = Mapping[tuple[str, int], Sequence[str]]
#: Some owners of names; None stands for all.
Idents = Collection[str] | None


class Host(Protocol):
    """The containers of the host, as far as their names depend on them."""

    def attached(self, idents: Idents) -> dict[str, Attached]:
        """Return those of these containers that are attached, by their ids."""

    def names_of(self, ident: str) -> Iterable[str]:
        """Return the names that an attached container has by itself. May block."""

    def announce(
        self, idents: Idents, names: ShortNames, ended: Collection[str]
    ) -> Mapping[tuple[str, int], str]:
        """Announce their endpoints; return the isolated networks, by container and address."""

    def runs(self, ident: str) -> bool | None:
        """Return whether a container of another program is running; None: unknown. May block."""


class LocalNames:
    """The names of this host, each in the one of ``channels`` that has its family.

    Raises:
        ConfigError: the stored names cannot be read.
    """

    def __init__(
        self, channels: Sequence[NameChannel], domain: Domain, store: NameStore, host: Host
    ) -> None:
        #: The owners that have changed, and those among them that other programs have attached.
        self.unmanaged_changed = Signal[[Idents, list[str]]]()
        #: An owner registers a name, maybe one that it has already.
        self.registered = Signal[[str]]()
        #: Repeats a write that has failed; the service runs it.
        self.saver = Reconciler("store DNS records", self._save)
        self._channels = channels
        self._domain = domain
        self._store = store
        self._host = host
        self._registry = NameRegistry(store.load())
        self._exposed: Collection[int] = ()
        self._undecided: set[str] = set()

    async def sync(self, idents: Idents, exposed: Collection[int], tasks: TaskGroup) -> None:
        """Update the names from these containers, and from the host's exposed addresses."""
        self._exposed = exposed
        idents = None if idents is None else {*idents, EXPOSE}
        attached = {ident: one.addresses for ident, one in self._host.attached(idents).items()}
        for ident in self._registry.sync(attached, idents):
            if ident not in self._undecided:
                self._undecided.add(ident)
                tasks.start_soon(keep_running, "name a container", partial(self._decide, ident))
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
        """Give an attached container these names, of which the first is its own."""
        if (attached := self._attached(ident)) is not None:
            full = [found for name in names if (found := self._domain.of_container(name))]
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
        for each in endpoints:
            full = [*filter(None, map(self._domain.of_container, each.names))]
            bare = {name.rstrip(".").lower() for name in each.unlisted}
            bare -= {self._domain.short(name).lower() for name in full}
            names = [*full, *(name for name in bare if is_hostname(f"{name}."))]
            addresses = attached.addresses.intersection(map(int, each.addresses))
            rows |= {Row(name, address) for name in names for address in addresses}
            listed += full
        self._registry.name_endpoints(
            ident, rows, {*filter(None, map(self._domain.of_container, former))}
        )
        if listed:
            self._registry.set_primary(ident, listed[0])
        self._apply([ident])
        await self._try_to_save()

    def remarks(self, ident: str, names: Iterable[str]) -> Iterator[str]:
        """Yield a line for each name of a container that is not registered, or not only for it."""
        for name in dict.fromkeys(names):
            if (full := self._domain.of_container(name)) is None:
                if not name.endswith("."):  # a host name in another domain is usual
                    yield f'"{name}" is not registered: it is not a valid DNS name'
            elif others := self._containers_named(full) - {ident}:
                count = (
                    "another container" if len(others) == 1 else f"{len(others)} other containers"
                )
                yield f"{full.rstrip('.')} also resolves to {count}"

    async def add(self, ident: str, name: str, address: int) -> bool:
        """Add a single name; return False if it is not in the domain.

        Raises:
            ConfigError: the disk write failed; nothing was changed.
        """
        if (full := self._domain.of_user(name)) is None:
            return False
        self.registered.emit(ident)
        row = Row(full, address)
        if not self._registry.has(ident, row):
            self._registry.add(ident, row)
            try:
                await self._save()
            except ConfigError:
                self._registry.remove(ident, full, address)
                self._apply([ident])
                raise
        self._apply([ident])
        return True

    async def remove(self, ident: str | None, name: str | None, address: int | None) -> None:
        """Remove the names that match everything that is given.

        Raises:
            ConfigError: the disk write failed, and is repeated later. After a restart before that
                the names are back.
        """
        full = None if name is None else self._domain.of_user(name)
        if name is None or full is not None:
            self._apply(self._registry.remove(ident, full, address))
            await self._save()

    # --- inside ----------------------------------------------------------------------------------

    def _attached(self, ident: str) -> Attached | None:
        return self._host.attached([ident]).get(ident)

    def _containers_named(self, full: str) -> set[str]:
        return {name.container for each in self._channels for name in each.table.lookup(full)}

    async def _decide(self, ident: str) -> None:
        """Find the names of a container for which none were given."""
        names = await run_in_thread(self._host.names_of, ident)
        self._undecided.discard(ident)
        if ident not in self._registry:
            await self.name_container(ident, names)

    async def _try_to_save(self) -> None:
        """Store the changes; names are served even if that fails."""
        with suppress(ConfigError):
            await self._save()

    async def _save(self) -> None:
        changes = self._registry.take_changes()
        try:
            await self._store.save(changes)
        except BaseException:  # also a cancellation, which withdraws the write
            self._registry.mark_unsaved(changes)
            if not self.saver.last_error:
                self.saver.request()
            raise

    def _apply(self, idents: Idents) -> None:
        """Bring these owners' part of the tables up to date."""
        self.unmanaged_changed.emit(idents, self._registry.others(idents))
        attached = self._host.attached(idents).items()
        ended = {ident for ident, one in attached if not any(map(index_of, one.links))}
        active = [
            (name.lower() != self._registry.primary(ident), name, ident, address)
            for name, ident, address in self._registry.active(ended, self._exposed, idents)
        ]
        short: dict[tuple[str, int], list[str]] = {}
        for _, name, ident, address in sorted(active):
            short.setdefault((ident, address), []).append(self._domain.short(name).lower())
        isolated = self._host.announce(idents, short, ended)
        listed = {
            (full, ident, address): is_alias
            for is_alias, name, ident, address in sorted(active, reverse=True)
            if (full := self._listed(name, isolated.get((ident, address), "")))
        }
        for channel in self._channels:
            numbers = channel.table.numbers
            of_family = {key: one for key, one in listed.items() if key[2] in numbers}
            self._announce(channel, idents, of_family)

    def _listed(self, name: str, network: str) -> str | None:
        """Return a name as the table has it, on the isolated ``network`` or on none.

        Nodes of earlier releases give every client all names of the table, so it must not have a
        plain ``db``.
        """
        if not name.endswith("."):
            return None
        if not network or "." in (short := self._domain.short(name)):
            return name
        return self._domain.of_container(f"{short}.{network}")

    def _announce(
        self, channel: NameChannel, idents: Idents, active: Mapping[tuple[str, str, int], bool]
    ) -> None:
        """Update a table; ``active`` says of each name whether it is an alias."""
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
