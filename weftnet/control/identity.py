"""The choice of this node's peer name.

The first of these names counts: the user's ``--name``; the MAC of the bridge, if it exists, since
the node or Weave router that ran here before gave the bridge its name; the stored name; a random
one, which is then stored. Cloned hosts share their machine ids, so a name is made of those only for
a host that takes the place of a Weave router and has been restarted since. Such a host gets the
name that Weave Net gave it, by which the other peers know what it owns.

    SHA-256( "9oBJ0Jmip-" | machine-id file | product UUID file ), 6 bytes, as they are in the files

Source of truth: docs/operate/service.md#start-and-stop, docs/protocol/mesh.md#peer-names, vectors
``peer_names.json``.
Ref: Weave Net 2.8.1 net/uuid.go.
"""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.base.names import NAME_LEN, UNKNOWN_PEER, Mac, PeerName
from weftnet.host.files import HostFiles
from weftnet.state.store import StateStore

MACHINE_IDS: Final = ("/etc/machine-id", "/var/lib/dbus/machine-id")
UUIDS: Final = ("/sys/class/dmi/id/product_uuid", "/sys/hypervisor/uuid")

_MULTICAST: Final = 0x01
_LOCAL: Final = 0x02
_SALT: Final = b"9oBJ0Jmip-"
_ID_LEN_MAX: Final = 4096


def parse_name(text: str) -> PeerName:
    """Parse the user's ``--name``.

    Raises:
        ConfigError: the text is not a peer name.
    """
    try:
        name = PeerName.parse(text)
    except ValueError as err:
        raise ConfigError(f'--name: {err}; write six octets as "ce:01:00:00:00:01"') from err
    if name == UNKNOWN_PEER:
        raise ConfigError(f"--name: {name} is reserved; give another name")
    return name


def bridge_mac(bridge: str, net: Path = Path("/sys/class/net")) -> PeerName | None:
    """Return the MAC of a bridge as a peer name, None if there is no bridge of this name."""
    if not (net / bridge / "bridge").is_dir():
        return None
    try:
        return PeerName.parse((net / bridge / "address").read_text().strip())
    except (OSError, ValueError):
        return None  # the bridge was removed meanwhile, or is not an Ethernet device


def weave_name(files: HostFiles) -> PeerName:
    """Compute the name that Weave Net gives this host, from the ids of its system and its board.

    Raises:
        ConfigError: the host has no such ids, or they cannot be read.
    """
    machine_id = _first(files, MACHINE_IDS)
    # a container that lacks the host's /sys sees the same board in its own
    uuid = _first(files if Path(files.path("/sys")).is_dir() else HostFiles(), UUIDS)
    if machine_id is not None and machine_id.strip() in (b"", b"uninitialized"):
        raise ConfigError(f"--adopt: {MACHINE_IDS[0]} of this host is empty; give --name")
    whole = (machine_id or b"") + (uuid or b"")
    if not whole:
        raise ConfigError(
            f"--adopt: this host has no {MACHINE_IDS[0]} and no product UUID to derive its peer "
            "name from, as Weave Net does; give --name"
        )
    return _unicast(hashlib.sha256(_SALT + whole).digest()[:NAME_LEN])


def _first(files: HostFiles, paths: tuple[str, ...]) -> bytes | None:
    for path in paths:
        try:
            found = files.read(path, _ID_LEN_MAX)
        except OSError as err:
            raise ConfigError(
                f"--adopt: {path} cannot be read ({err.strerror}); run as root, or give --name"
            ) from err
        if found is not None:
            return found
    return None


def random_name(rng: random.Random | None = None) -> PeerName:
    """Make a random name, which no other peer has."""
    return _unicast((rng or random.SystemRandom()).randbytes(NAME_LEN))


def _unicast(octets: bytes) -> PeerName:
    """Return the octets as a name, with the bits of a unicast MAC that no manufacturer assigned."""
    return PeerName(bytes([(octets[0] & ~_MULTICAST) | _LOCAL, *octets[1:]]))


def assign_name(
    store: StateStore,
    given: PeerName | None,
    bridge: str,
    fresh: Callable[[], PeerName] = random_name,
) -> PeerName:
    """Choose the name of this host and store it; ``given`` is the user's ``--name``.

    ``fresh`` makes a name for a host without one: :func:`weave_name` where Weave Net ran.

    Raises:
        ConfigError: ``fresh`` raises it; ``given`` is a multicast address and was not this host's
            name before; or the name cannot be written.
    """
    stored = store.name()
    if given is not None and given.octets[0] & _MULTICAST and given != stored:
        raise ConfigError(
            f"--name: {given} is a multicast address; make the first octet an even number, as in "
            "ce:01:00:00:00:01"
        )
    chosen = choose_name(given, bridge_mac(bridge), stored, fresh)
    store.set_name(chosen)
    return chosen


def choose_name(
    given: PeerName | None,
    bridge: PeerName | None,
    stored: PeerName | None,
    fresh: Callable[[], PeerName],
) -> PeerName:
    """Return the name by the module's rules; ``fresh`` makes one when there is none.

    A bridge cannot have a multicast MAC. So a name that was once given with the multicast bit is
    recognised by its other bits.
    """
    if given is not None:
        return given
    if bridge is not None and bridge != UNKNOWN_PEER:
        if stored is not None and Mac.of_bridge(stored).octets == bridge.octets:
            return stored
        return bridge
    return fresh() if stored is None else stored
