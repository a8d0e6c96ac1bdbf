"""NameRegistry records the DNS names that were registered on this host. Sans-IO.

A name belongs to an *owner*, and maps to one address. An owner is identified by an ``ident``, and
is one of these:

- a container that this node has attached, or that another program has attached;
- the host itself (``weave:expose``);
- one name of machines outside the overlay (``weave:extern/NAME``). Each such name is an owner of
  its own, because all names of an owner are stored and compared together.

Only *active* names are published. A container's names are active while the container exists. A
name of the host is active while the bridge has the name's address.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

import msgspec

#: The owner of the names for the host's own addresses.
EXPOSE: Final = "weave:expose"
#: The owner of the names for addresses outside the overlay.
EXTERN: Final = "weave:extern"


def owner_of(container: str, hostname: str) -> str:
    """Return the ident of the owner of a table entry."""
    return f"{EXTERN}/{hostname.lower()}" if container == EXTERN else container


def container_of(ident: str) -> str:
    """Return the container ID that an owner has in the table."""
    return EXTERN if ident.startswith(f"{EXTERN}/") else ident


class Row(NamedTuple):
    """A name and the address that it maps to.

    A name without a final dot is not in the domain, and resolves only on the address's network.
    """

    hostname: str
    address: int


class OwnedNames(msgspec.Struct):
    """The names of one owner.

    ``is_attached`` is true for a container that this node has attached; its names end with it.
    ``primary`` is the name that reverse lookups return, or "" if the owner has no such name.
    ``by_endpoint`` is true if the runtime gives each of the container's interfaces its own names.
    ``is_ready`` is false while the container cannot serve clients. ``is_named`` is false until the
    container has been given names, or none.
    """

    rows: set[Row] = msgspec.field(default_factory=set)
    is_attached: bool = False
    primary: str = ""
    by_endpoint: bool = False
    is_ready: bool = True
    is_named: bool = True


class NameRegistry:
    """The names of all owners, beginning with the ``stored`` ones."""

    def __init__(self, stored: Mapping[str, OwnedNames]) -> None:
        self._owned = dict(stored)
        self._addresses: dict[str, frozenset[int]] = {}
        self._changed: set[str] = set()
        # Up to 0.6.0, all external names were stored under one owner.
        for row in stored[EXTERN].rows if EXTERN in stored else ():
            self.add(owner_of(EXTERN, row.hostname), row)
        self.forget(EXTERN)

    def take_changes(self) -> dict[str, OwnedNames | None]:
        """Map each owner that changed since the last call to its names, or to None if gone."""
        changed, self._changed = self._changed, set()
        return {ident: self._owned.get(ident) for ident in changed}

    def mark_unsaved(self, changes: Iterable[str]) -> None:
        """Let :meth:`take_changes` return these owners again, since they were not stored."""
        self._changed.update(changes)

    def __contains__(self, ident: str) -> bool:
        return ident in self._owned and self._owned[ident].is_named

    def has(self, ident: str, row: Row) -> bool:
        """Return True if an owner has this name."""
        return ident in self._owned and row in self._owned[ident].rows

    def primary(self, ident: str) -> str:
        """Return an owner's primary name in lower case; "" if it has none."""
        return self._owned[ident].primary if ident in self._owned else ""

    def is_ready(self, ident: str) -> bool:
        """Return False if a container is known to be unable to serve clients."""
        return ident not in self._owned or self._owned[ident].is_ready

    def set_ready(self, ident: str, *, is_ready: bool) -> None:
        """Record whether an attached container can serve clients. It may have no names yet."""
        self._owned.setdefault(
            ident, OwnedNames(is_attached=True, is_named=False)
        ).is_ready = is_ready
        self._changed.add(ident)

    # --- names -----------------------------------------------------------------------------------

    def name(self, ident: str, hostnames: Iterable[str], addresses: Collection[int]) -> None:
        """Map each of ``hostnames``, which may be empty, to each of a container's ``addresses``."""
        owned = self._owned.setdefault(ident, OwnedNames())
        owned.is_attached = owned.is_named = True
        owned.rows |= {Row(hostname, address) for hostname in hostnames for address in addresses}
        self._changed.add(ident)

    def name_endpoints(self, ident: str, rows: set[Row], former: Collection[str]) -> None:
        """Give an attached container's endpoints these names, in place of the ``former`` ones."""
        owned = self._owned.setdefault(ident, OwnedNames())
        owned.is_attached = owned.is_named = owned.by_endpoint = True
        owned.rows = {row for row in owned.rows if row.hostname not in former} | rows
        self._changed.add(ident)

    def set_primary(self, ident: str, hostname: str) -> None:
        """Make one of an owner's names its primary name, which reverse lookups return."""
        self._owned[ident].primary = hostname.lower()
        self._changed.add(ident)

    def add(self, ident: str, row: Row) -> None:
        """Add a single name."""
        self._owned.setdefault(ident, OwnedNames()).rows.add(row)
        self._changed.add(ident)

    def remove(self, ident: str | None, hostname: str | None, address: int | None) -> list[str]:
        """Remove the names that match every argument that is not None; return their owners.

        ``hostname`` is compared case-insensitively.
        """
        wanted, owners = None if hostname is None else hostname.lower(), []
        is_any = ident is None or (ident == EXTERN and hostname is None)
        for owner, owned in self._select(None if is_any else [owner_of(ident or "", wanted or "")]):
            gone = {
                row
                for row in owned.rows
                if wanted in (None, row.hostname.lower()) and address in (None, row.address)
            }
            if gone and ident in (None, container_of(owner)):
                owned.rows -= gone
                owners.append(owner)
                if not (owned.rows or owned.is_attached):
                    self.forget(owner)
        self._changed.update(owners)
        return owners

    def forget(self, ident: str) -> None:
        """Remove an owner."""
        if self._owned.pop(ident, None) is not None:
            self._changed.add(ident)

    # --- the host --------------------------------------------------------------------------------

    def sync(
        self, addresses: Mapping[str, frozenset[int]], idents: Collection[str] | None = None
    ) -> list[str]:
        """Update the names from the attached containers; return the containers without names yet.

        ``addresses`` maps each attached container to its addresses. A container that is no longer
        attached loses its names. If a container gains an address, its names also map to the new
        address. If it loses an address, the names for that address are removed.

        If ``idents`` is given, only these owners are updated, and ``addresses`` has only the
        attached containers among them.
        """
        for ident, owned in self._select(idents):
            if ident not in addresses:
                if owned.is_attached:
                    self.forget(ident)
                continue
            if not owned.is_attached:
                owned.is_attached = True
                self._changed.add(ident)
            now = addresses[ident]
            before = self._addresses.get(ident, now)
            if now != before:
                names = {row.hostname for row in owned.rows if row.address in before}
                owned.rows = {row for row in owned.rows if row.address not in before - now}
                self.name(ident, () if owned.by_endpoint else names, now - before)
        for ident in list(self._addresses) if idents is None else idents:
            self._addresses.pop(ident, None)
        self._addresses.update(addresses)
        return [ident for ident in addresses if ident not in self]

    def others(self, idents: Iterable[str] | None = None) -> list[str]:
        """Return the containers that another program has attached, among ``idents`` or all."""
        return [
            ident
            for ident, owned in self._select(idents)
            if owned.rows and not owned.is_attached and container_of(ident) not in (EXPOSE, EXTERN)
        ]

    def active(
        self, ended: Collection[str], exposed: Collection[int], idents: Iterable[str] | None = None
    ) -> set[tuple[str, str, int]]:
        """Return name, container and address of each active name of the owners ``idents``, or all.

        ``ended`` are attached containers that have ended, ``exposed`` the host's own addresses.
        """
        return {
            (row.hostname, container_of(ident), row.address)
            for ident, owned in self._select(idents)
            if ident not in ended
            for row in owned.rows
            if ident != EXPOSE or row.address in exposed
        }

    def _select(self, idents: Iterable[str] | None) -> list[tuple[str, OwnedNames]]:
        if idents is None:
            return list(self._owned.items())
        return [(ident, self._owned[ident]) for ident in idents if ident in self._owned]
