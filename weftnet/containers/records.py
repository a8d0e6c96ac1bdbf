"""The records of attachments, and their table in the state file.

An attachment is one interface of a container on the overlay. Its record is written before the
attach is reported as done.

Lists are stored as text, so that people can read the file. Addresses are separated by spaces, and a
route is ``destination`` or ``destination@gateway``.

Ref: docs/protocol/attachments.md#records-and-recovery.
"""

from __future__ import annotations

import ipaddress
import logging
from typing import Any, Final

import msgspec

from weftnet.base.errors import WeftError
from weftnet.base.ip import Interface
from weftnet.base.log import kv
from weftnet.containers.interfaces import DesiredInterface
from weftnet.host.files import HostFiles
from weftnet.ipam.mapping import ring_addresses_of
from weftnet.linux.devices import is_missing
from weftnet.linux.link_requests import Route
from weftnet.linux.netns import NetnsId
from weftnet.state.commits import Change, Write
from weftnet.state.store import StateStore

log = logging.getLogger(__name__)

_COLUMNS: Final = (
    *("container", "ifname", "ident", "network", "bridge", "host_ifname", "mac", "mtu"),
    *("hairpin", "multicast_route", "addresses", "routes", "netns", "netns_device"),
    *("netns_inode", "label", "memo", "made_at_s", "under_way"),
)
_NAMES: Final = ", ".join(_COLUMNS)
_MARKS: Final = ", ".join("?" * len(_COLUMNS))
_PUT: Final = f"INSERT OR REPLACE INTO attachment ({_NAMES}) VALUES ({_MARKS})"
_DELETE: Final = "DELETE FROM attachment WHERE container = ? AND ifname = ?"


#: Container id and interface name.
Key = tuple[str, str]


class Attachment(msgspec.Struct, frozen=True):
    """The record of one interface of one container.

    - ``ident``: the name under which the allocator holds its addresses.
    - ``network``: the name in the CNI configuration; "" for ``weft attach``; "docker:" and the
      network's ID for an endpoint of the Docker driver.
    - ``mac``: "" until the interface exists.
    - ``mtu``: in bytes.
    - ``addresses``: the addresses that the interface has, IPv4 first.
    - ``netns``: the path by which the container's namespace was opened.
    - ``netns_id``: the kernel's identity of that namespace.
    - ``label``: the container's name for people.
    - ``memo``: up to 64 KiB of text for the program that attached the container.
    - ``made_at_s``: the time of the attach, in seconds since 1970.
    - ``under_way``: None, except while the attachment is being created or changed. It then has the
      addresses that the ident already held for other purposes, which an undo must not release.
    """

    container: str
    ifname: str
    ident: str
    bridge: str
    host_ifname: str
    network: str = ""
    mac: str = ""
    mtu: int = 0
    hairpin: bool = True
    multicast_route: bool = False
    addresses: tuple[Interface, ...] = ()
    routes: tuple[Route, ...] = ()
    netns: str = ""
    netns_id: NetnsId | None = None
    label: str = ""
    memo: str = ""
    made_at_s: float = 0.0
    under_way: tuple[Interface, ...] | None = None

    @property
    def key(self) -> Key:
        """The container id and interface name, which no two attachments share."""
        return self.container, self.ifname

    def desired(self) -> DesiredInterface:
        """Return the desired state of the attachment's interface."""
        return DesiredInterface(
            container=self.container,
            addresses=self.addresses,
            ifname=self.ifname,
            bridge=self.bridge,
            routes=self.routes,
            mtu=self.mtu or None,
            hairpin=self.hairpin,
            multicast_route=self.multicast_route,
            label=self.label,
        )

    def finished(self) -> Attachment:
        """Return a copy of the record that is marked as finished."""
        return msgspec.structs.replace(self, under_way=None)


class AttachmentStore:
    """The table of attachments in the state file.

    If the file cannot be read or written, each method raises ConfigError and changes nothing. For
    cancellation, and for prepared changes, see :mod:`weftnet.state.commits`.
    """

    def __init__(self, state: StateStore) -> None:
        self._state = state
        self.disk = state.disk

    def load(self) -> list[Attachment]:
        """Read all records, oldest first.

        A damaged record is skipped. Recovery then adopts its interface as one without a record.

        Raises:
            ConfigError: the file cannot be read.
        """
        rows = self._state.rows(f"SELECT {_NAMES} FROM attachment ORDER BY made_at_s, container")
        records = []
        for row in rows:
            try:
                records.append(_decode(dict(zip(_COLUMNS, row, strict=True))))
            except ValueError as err:
                log.warning("damaged record ignored", extra=kv(container=row[0], err=err))
        return records

    async def write(self, key: Key, record: Attachment | None) -> None:
        """Write a record, or delete it if ``record`` is None. Return when that is on disk."""
        await self._state.commits.commit(_writing(key, record))

    def prepare(self, key: Key, record: Attachment | None) -> Change:
        """Queue a write or deletion, without waiting. It reaches the disk before later changes."""
        return self._state.commits.prepare(_writing(key, record))

    async def finish(self, prepared: Change) -> None:
        """Wait until a prepared record is on the disk."""
        await self._state.commits.finish(prepared)

    async def withdraw(self, prepared: Change) -> bool:
        """Take a prepared record back; return False if it is on the disk already."""
        return await self._state.commits.withdraw(prepared)


def _writing(key: Key, record: Attachment | None) -> Write:
    statement, values = (_DELETE, key) if record is None else (_PUT, _encode(record))
    return lambda connection: connection.execute(statement, values)


def _encode(record: Attachment) -> tuple[object, ...]:
    values = {name: getattr(record, name, None) for name in _COLUMNS}
    netns_id = record.netns_id or NetnsId(0, 0)
    values |= {
        "hairpin": int(record.hairpin),
        "multicast_route": int(record.multicast_route),
        "addresses": _text(record.addresses),
        "routes": " ".join(map(_route_text, record.routes)),
        "netns_device": netns_id.device,
        "netns_inode": netns_id.inode,
        "under_way": None if record.under_way is None else _text(record.under_way),
    }
    return tuple(values[name] for name in _COLUMNS)


def _decode(row: dict[str, Any]) -> Attachment:
    device, inode = row.pop("netns_device"), row.pop("netns_inode")
    under_way = row.pop("under_way")
    row |= {
        "hairpin": bool(row["hairpin"]),
        "multicast_route": bool(row["multicast_route"]),
        "addresses": _addresses(row["addresses"]),
        "routes": tuple(map(_route, row["routes"].split())),
        "netns_id": NetnsId(device, inode) if inode else None,
        "under_way": None if under_way is None else _addresses(under_way),
    }
    return Attachment(**row)


def _text(addresses: tuple[Interface, ...]) -> str:
    return " ".join(map(str, addresses))


def _addresses(text: str) -> tuple[Interface, ...]:
    return tuple(map(ipaddress.ip_interface, text.split()))


def _route_text(route: Route) -> str:
    gateway = "" if route.gateway is None else f"@{route.gateway}"
    return f"{route.destination}{gateway}"


def _route(text: str) -> Route:
    destination, at, gateway = text.partition("@")
    return Route(ipaddress.ip_network(destination), ipaddress.ip_address(gateway) if at else None)


def is_of_docker_driver(record: Attachment) -> bool:
    """Return whether an attachment is an endpoint of Docker.

    An endpoint's ``network`` begins with "docker:". The function only checks for a colon, because
    the name of a CNI network cannot contain one.
    """
    return ":" in record.network


def has_link(record: Attachment) -> bool:
    """Return whether the host end of an attachment exists; True if that cannot be determined."""
    return not is_missing(record.host_ifname)


def has_namespace(record: Attachment, files: HostFiles) -> bool:
    """Return whether the namespace of an attachment is known to exist. Blocks."""
    try:
        with files.netns(record.netns) as netns:
            return netns.ident == record.netns_id
    except WeftError:
        return False


def unrelated(held: tuple[Interface, ...], record: Attachment | None) -> tuple[Interface, ...]:
    """Return those addresses of an ident that do not belong to its attachment.

    ``record`` may be that of an unfinished attachment.
    """
    if record is not None and record.under_way is not None:
        return record.under_way
    ours = ring_addresses_of(record.addresses) if record is not None else set()
    return tuple(each for each in held if each.ip not in ours)
