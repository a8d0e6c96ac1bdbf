"""This module records addresses that CNI calls allocated but that belong to no attachment of ours.

IPAM remains the authority on which addresses are taken. A record adds what IPAM does not know: the
network of an address, and the *ident* (owner's name) under which IPAM allocated it. Each interface
has one file. Files are replaced atomically but without fsync, because a power failure that loses
them also ends their containers.

    <container id>@<interface>.ipam              addresses of weave-ipam for another plugin
    <container id>@<interface>.lent              addresses of host-local for another plugin
    weave-expose@<interface>.<network>.expose    an address of a bridge from another IPAM

Ref: docs/protocol/cni.md#records.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Collection
from ipaddress import IPv6Interface
from pathlib import Path
from typing import Final

import msgspec

from weftnet.base.log import kv

_LEN_MAX: Final = 1 << 20

log = logging.getLogger(__name__)


class ExposeRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A bridge's address from another IPAM, which allocated it to the ID ``container``."""

    container: str
    ifname: str
    network: str

    @property
    def key(self) -> str:
        """The name of the record's file, without the suffix."""
        return f"{self.container}@{self.ifname}.{self.network}"


class IpamRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Addresses that Weave's IPAM allocated to ``ident``."""

    container: str
    ifname: str
    network: str
    ident: str
    addresses: tuple[str, ...]

    @property
    def key(self) -> str:
        """The name of the record's file, without the suffix."""
        return record_key(self.container, self.ifname)


class LentRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Addresses that host-local allocated for another plugin.

    ``directory`` is the host's path of host-local's files, ``boot`` the kernel's id of the boot in
    which the addresses were allocated.
    """

    container: str
    ifname: str
    network: str
    directory: str = msgspec.field(name="folder")  # the stored key
    boot: str

    @property
    def key(self) -> str:
        """The name of the record's file, without the suffix."""
        return record_key(self.container, self.ifname)


def record_key(container: str, ifname: str) -> str:
    """Return the key of an interface's record."""
    return f"{container}@{ifname}"


class Records[Record: (ExposeRecord, IpamRecord, LentRecord)]:
    """Records of one kind. Methods may be called from any thread."""

    def __init__(self, directory: Path, suffix: str, kind: type[Record]) -> None:
        self._directory = directory
        self._suffix = suffix
        self._lock = threading.Lock()
        self._known: dict[str, Record] = {}
        decoder: msgspec.json.Decoder[Record] = msgspec.json.Decoder(kind)
        for path in directory.glob(f"[!.]*{suffix}"):
            try:
                if path.stat().st_size > _LEN_MAX:
                    raise ValueError("too long")
                record = decoder.decode(path.read_bytes())
            except (OSError, ValueError, msgspec.DecodeError) as err:
                log.error(
                    "file ignored, it does not hold an address record",
                    extra=kv(file=path.name, err=err),
                )
                continue
            self._known[record.key] = record

    def all(self) -> list[Record]:
        """Return all records."""
        with self._lock:
            return list(self._known.values())

    def get(self, key: str) -> Record | None:
        """Return the record of a key, or None."""
        with self._lock:
            return self._known.get(key)

    def of_network(self, network: str) -> list[Record]:
        """Return all records of a network."""
        with self._lock:
            return [one for one in self._known.values() if one.network == network]

    def put(self, record: Record) -> None:
        """Store a record in place of an earlier one of the same interface.

        Raises:
            OSError: the file cannot be written; the earlier record stays.
        """
        path = self._path(record.key)
        fresh = f"{path}.new"
        body = msgspec.json.encode(record)
        if not self._known:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            fd = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
            try:
                if os.write(fd, body) != len(body):
                    raise OSError(28, "no space left on device")
            finally:
                os.close(fd)
            os.replace(fresh, path)  # noqa: PTH105 - quicker, and every ADD passes here
        except OSError:
            Path(fresh).unlink(missing_ok=True)
            raise
        with self._lock:
            self._known[record.key] = record

    def remove(self, key: str) -> None:
        """Remove the record of a key, if there is one.

        Raises:
            OSError: the file cannot be removed.
        """
        with self._lock:
            if self._known.pop(key, None) is None:
                return
        Path(self._path(key)).unlink(missing_ok=True)

    def _path(self, key: str) -> str:
        return f"{self._directory}/{key}{self._suffix}"


class IpamRecords(Records[IpamRecord]):
    """Records of addresses from Weave's IPAM; ``idents`` are the owners of all of them."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, ".ipam", IpamRecord)
        self._owners = {record.key: record.ident for record in self.all()}
        self.idents: Collection[str] = self._owners.values()  # a view, so always up to date

    def put(self, record: IpamRecord) -> None:
        """Store a record in place of an earlier one of the same interface. Raises OSError."""
        super().put(record)
        self._owners[record.key] = record.ident

    def remove(self, key: str) -> None:
        """Remove the record of a key, if there is one. Raises OSError."""
        self._owners.pop(key, None)
        super().remove(key)

    def ipv6_addresses(self) -> list[tuple[str, IPv6Interface]]:
        """List ident and address of each recorded IPv6 address."""
        found = ((record.ident, text) for record in self.all() for text in record.addresses)
        return [(ident, IPv6Interface(text)) for ident, text in found if ":" in text]


class AddressRecords:
    """The records of all kinds: of bridges' addresses, of Weave's IPAM, and of host-local.

    ``state`` is the directory of the node's state. The records are in its subdirectory ``cni``.
    """

    def __init__(self, state: Path) -> None:
        directory = state / "cni"
        self.exposed = Records(directory, ".expose", ExposeRecord)
        self.given = IpamRecords(directory)
        self.lent = Records(directory, ".lent", LentRecord)
