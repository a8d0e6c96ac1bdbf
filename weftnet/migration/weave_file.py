"""Finds, decodes and encodes the state file of a Weave Net router.

The file is a bbolt database with one bucket, which has these keys:

    version         two bytes, major and minor
    peername        gob uint
    directPeers     gob slice of string
    ring            gob Ring, as in gossip
    ownedAddresses  gob map: ident to {IsContainer bool, Cidrs []{Addr uint, PrefixLen int}}

Containers can write to some of the directories where the file may be. So only regular files are
opened, and a symbolic link as the last component of a path is not followed. A file in one of
Docker's volumes is used only if the user names it.

Ref: docs/protocol/addresses.md#state-file-of-weave-net; docs/reference/host.md#names (file names).
"""

from __future__ import annotations

import fcntl
import math
import os
import re
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, Final, Self

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.go import gob
from weftnet.base.go.gob import GobError
from weftnet.base.names import PeerName
from weftnet.host.files import HostFiles
from weftnet.ipam.address import ADDRESS_MAX, AddressError, Cidr
from weftnet.ipam.ring.ring import RingError, check_entries
from weftnet.ipam.store import Allocation
from weftnet.ipam.wire import RingState, decode_ring, encode_ring
from weftnet.state.bolt import BoltError, read_bucket, write_bucket
from weftnet.state.file import BOLT_START_LEN, is_bolt

BUCKET: Final = b"top"
_KEYS: Final = (b"version", b"peername", b"directPeers", b"ring", b"ownedAddresses")
_MAJOR: Final = 1
_IDENT_LEN_MAX: Final = 65_535
_OWNED, _OWNER, _CIDRS, _CIDR, _PEERS = range(gob.FIRST_TYPE_ID, gob.FIRST_TYPE_ID + 5)

OPTION: Final = "--adopt-db"
#: Where Weave Net keeps the file, as seen from inside its container (/weavedb) and from the host.
#: A router that was started by hand writes weavedata.db, and the DaemonSet weave-netdata.db.
DEFAULT_PATHS: Final = (
    "/weavedb/weavedata.db",
    "/weavedb/weave-netdata.db",
    "/var/lib/weave/weavedata.db",
    "/var/lib/weave/weave-netdata.db",
)
#: Docker's volume directories; the second belongs to Docker's snap package. The script ``weave``
#: keeps the file in an anonymous volume.
_VOLUMES: Final = ("/var/lib/docker/volumes", "/var/snap/docker/common/var-lib-docker/volumes")
FILE_NAME: Final = "weavedata.db"
_IN_VOLUME: Final = f"*/_data/{FILE_NAME}"
_ANONYMOUS: Final = re.compile("[0-9a-f]{64}")
_SIZE_MAX: Final = 256 << 20


class WeaveState(msgspec.Struct, frozen=True):
    """The state of a Weave Net router.

    ``ring`` is None if the ring was never initialised; then no addresses are allocated either.
    ``name`` is None if the router never had one to store.
    """

    name: PeerName | None = None
    peers: tuple[str, ...] = ()
    ring: RingState | None = None
    allocations: tuple[Allocation, ...] = ()

    @classmethod
    def decode(cls, file: bytes) -> Self:
        """Decode a whole file.

        Raises:
            BoltError: the file is damaged, or of an unknown version.
            GobError: one of its values is damaged.
        """
        values = read_bucket(file, BUCKET, _KEYS)
        if not values:  # Weave Net created the file but stored nothing in it.
            return cls()
        version = values.get(b"version", b"")
        if version[:1] != bytes((_MAJOR,)):
            raise BoltError(f"format {version.hex('.') or 'unknown'}")
        ring = _ring(values.get(b"ring"))
        name = _name(values.get(b"peername"))
        return cls(
            PeerName.from_int(ring.peer) if name is None and ring is not None else name,
            _texts(values.get(b"directPeers")),
            ring,
            () if ring is None else tuple(_allocations(values.get(b"ownedAddresses"))),
        )

    def encode(self) -> bytes:
        """Encode the state as a whole file. The state must have a name and a ring."""
        assert self.name is not None
        assert self.ring is not None
        peers = gob.encode_uint(len(self.peers)) + b"".join(map(gob.encode_string, self.peers))
        values = {
            b"version": bytes((_MAJOR, 0)),
            b"peername": gob.uint_value(int(self.name)),
            b"directPeers": gob.define_slice(_PEERS, gob.STRING)
            + gob.message(_PEERS, b"\0" + peers),
            b"ring": encode_ring(self.ring),
            b"ownedAddresses": encode_owned(self.allocations),
        }
        return write_bucket(BUCKET, values)


def encode_owned(allocations: Iterable[Allocation]) -> bytes:
    """Encode the value of ``ownedAddresses``.

    An ident gets the flag ``IsContainer`` only if all its allocations have that flag.
    """
    by_ident: dict[str, list[Allocation]] = {}
    for each in allocations:
        by_ident.setdefault(each.ident, []).append(each)
    parts = [b"\0", gob.encode_uint(len(by_ident))]
    for ident, held in by_ident.items():
        cidrs = gob.encode_uint(len(held)) + b"".join(
            gob.encode_fields((gob.encode_uint(each.addr), gob.encode_int(each.prefix_len)))
            for each in held
        )
        is_container = gob.encode_uint(1) if all(each.is_container for each in held) else None
        parts += gob.encode_string(ident), gob.encode_fields((is_container, cidrs))
    return b"".join(
        (
            gob.define_map(_OWNED, gob.STRING, _OWNER, "map[string]ownedData"),
            gob.define_struct(_OWNER, "ownedData", [("IsContainer", gob.BOOL), ("Cidrs", _CIDRS)]),
            gob.define_slice(_CIDRS, _CIDR, "[]address.CIDR"),
            gob.define_struct(_CIDR, "CIDR", [("Addr", gob.UINT), ("PrefixLen", gob.INT)]),
            gob.message(_OWNED, b"".join(parts)),
        )
    )


def _name(value: bytes | None) -> PeerName | None:
    if value is None:
        return None
    number = gob.Decoder(value).next_uint()
    try:
        return PeerName.from_int(number) if number else None
    except ValueError as err:
        raise gob.GobError(f"gob: bad peer name: {err}") from err


def _ring(value: bytes | None) -> RingState | None:
    if value is None:
        return None
    ring = decode_ring(value)
    return ring if ring.entries else None


def _texts(value: bytes | None) -> tuple[str, ...]:
    found = [] if value is None else gob.Decoder(value).next()
    if not isinstance(found, list) or not all(isinstance(text, str) for text in found):
        raise gob.GobError("gob: expected a list of peers")
    return tuple(found)


def _allocations(value: bytes | None) -> Iterator[Allocation]:
    found = {} if value is None else gob.Decoder(value).next()
    if not isinstance(found, dict):
        raise gob.GobError("gob: expected a map of addresses")
    seen: set[int] = set()
    for ident, owned in found.items():
        if not isinstance(ident, str) or len(ident.encode()) > _IDENT_LEN_MAX or "\0" in ident:
            raise gob.GobError("gob: bad ident")
        cidrs = owned.get("Cidrs", []) if isinstance(owned, dict) else None
        if not isinstance(cidrs, list):
            raise gob.GobError("gob: expected a list of addresses")
        for cidr in cidrs:
            allocation = _allocation(
                ident, cidr, is_container=bool(owned.get("IsContainer", False))
            )
            if allocation.addr not in seen:  # an address has one owner
                seen.add(allocation.addr)
                yield allocation


def _allocation(ident: str, cidr: Any, *, is_container: bool) -> Allocation:
    addr, prefix_len = (
        (cidr.get("Addr", 0), cidr.get("PrefixLen", 0)) if isinstance(cidr, dict) else (None, None)
    )
    if type(addr) is not int or not 0 <= addr < ADDRESS_MAX:
        raise gob.GobError("gob: bad address")
    if type(prefix_len) is not int or not 0 <= prefix_len <= 32:
        raise gob.GobError("gob: bad prefix length")
    return Allocation(addr, prefix_len, ident, is_container)


class WeaveStateFile:
    """An open state file of Weave Net, as a context manager that closes the file and unlocks it."""

    def __init__(self, path: Path, file: BinaryIO, state: WeaveState) -> None:
        self.path = path
        self.state = state
        self._file = file

    @classmethod
    def open(cls, path: Path, *, stopped: bool = True) -> Self:
        """Open and decode the file; with ``stopped`` also lock it.

        Raises:
            ConfigError: the file cannot be read or is damaged; or, with ``stopped``, a router has
                it open.
        """
        try:
            file = _open(path)
        except OSError as err:
            raise _unreadable(path, err) from err
        try:
            if stopped:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return cls(path, file, _decode(file.read(_SIZE_MAX + 1)))
        except BlockingIOError:
            file.close()
            raise ConfigError(
                f"{OPTION}: Weave Net is running, it has {path} open; stop it first"
            ) from None
        except OSError as err:
            file.close()
            raise _unreadable(path, err) from err
        except (BoltError, GobError, RingError, AddressError) as err:
            file.close()
            raise ConfigError(
                f"{OPTION}: {path} is damaged ({err}); move it away, or skip it with {OPTION} ''"
            ) from err

    def close(self) -> None:
        """Close the file, which also releases its lock."""
        self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def find(files: HostFiles, given: str | None) -> Path | None:
    """Return the path of the state file, None if there is none.

    ``given`` is the user's ``--adopt-db``.

    Raises:
        ConfigError: ``given`` is not a state file of Weave Net. Or the search is ambiguous: it
            found several files, or a file in a Docker volume, which may belong to something else.
    """
    if given == "":
        return None
    if given is not None:
        path = Path(files.path(given))
        if not is_weave_state(path):
            raise ConfigError(
                f"{OPTION}: {given} is not a state file of Weave Net; name another, or '' for none"
            )
        return path
    found = at_default_paths(files)
    # A file in a volume matters only if it is newer than the files at the default paths. Such a
    # default file may have been written by a rollback to Weave Net. If the volume's file is newer,
    # Weave Net may have run from the volume instead, and the default file would be outdated.
    written = max((path.stat().st_mtime for path in found), default=-math.inf)
    unconfirmed = [path for path in _in_volumes(files) if path.stat().st_mtime > written]
    if len(found) > 1 or unconfirmed:
        paths = ", ".join(map(str, found + unconfirmed))
        raise ConfigError(
            f"{OPTION}: this may be the state of Weave Net: {paths}; name the right one, or '' for "
            "none"
        )
    return found[0] if found else None


def at_default_paths(files: HostFiles) -> list[Path]:
    """Return the state files at the paths where Weave Net's script and DaemonSet put them."""
    found: list[Path] = []
    for path in (Path(files.path(place)) for place in DEFAULT_PATHS):
        # one file may be seen at several paths
        if is_weave_state(path) and not any(path.samefile(other) for other in found):
            found.append(path)
    return found


def is_weave_state(path: Path) -> bool:
    """Return whether ``path`` is a bbolt file, which is the format of Weave Net's state."""
    try:
        with _open(path) as file:
            return is_bolt(file.read(BOLT_START_LEN))
    except OSError:
        return False


def is_in_volume(path: Path) -> bool:
    """Return whether ``path`` looks like a state file in an anonymous Docker volume."""
    return path.match(_IN_VOLUME) and bool(_ANONYMOUS.fullmatch(path.parts[-3]))


def _in_volumes(files: HostFiles) -> list[Path]:
    paths = sorted(
        path for volumes in _VOLUMES for path in Path(files.path(volumes)).glob(_IN_VOLUME)
    )
    return [path for path in paths if is_in_volume(path) and is_weave_state(path)]


def _open(path: Path) -> BinaryIO:
    fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        os.close(fd)
        raise OSError(0, "not a regular file")
    return os.fdopen(fd, "rb")


def _decode(data: bytes) -> WeaveState:
    if len(data) > _SIZE_MAX:
        raise BoltError(f"more than {_SIZE_MAX >> 20} MB")
    state = WeaveState.decode(data)
    if state.ring is not None:
        check_entries(state.ring.universe, state.ring.entries)
        Cidr.parse_subnet(state.ring.universe.as_cidr_text())
    return state


def _unreadable(path: Path, err: OSError) -> ConfigError:
    return ConfigError(f"{OPTION}: cannot read {path}: {err.strerror}")
