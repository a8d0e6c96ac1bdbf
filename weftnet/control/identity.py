"""Chooses the peer name of this node.

The node takes the first of these names that exists:

1. The name that the user gave with ``--name`` or in a peers file.
2. The MAC address of an existing bridge. The node or Weave Net router that ran here before has set
   that address to its own peer name.
3. The name in the state file.
4. A random name, which is then stored.

Weave Net derives the name from the host's machine IDs, but cloned hosts share these IDs. Weftnet
therefore derives a name in only one case: the node replaces a Weave Net router, and a reboot has
removed that router's bridge. The node then needs the router's name, because the other peers have
recorded the host's addresses under that name. The derived name is the first 6 bytes of this hash,
which covers the unmodified contents of both files:

    SHA-256( "9oBJ0Jmip-" | machine-id file | product UUID file )

Ref: docs/operate/service.md#start-and-stop, docs/protocol/mesh.md#peer-names, vectors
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
    except OSError, ValueError:
        return None  # the bridge was removed meanwhile, or is not an Ethernet device


def weave_name(files: HostFiles) -> PeerName:
    """Compute the name that Weave Net gives this host, from its machine ID and its product UUID.

    Raises:
        ConfigError: the host has no such ids, or they cannot be read.
    """
    machine_id = _first(files, MACHINE_IDS)
    # A container without a mount of the host's /sys finds the same product UUID in its own /sys.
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
    """Return the octets as a peer name that is a locally administered unicast MAC address."""
    return PeerName(bytes([(octets[0] & ~_MULTICAST) | _LOCAL, *octets[1:]]))


def assign_name(
    store: StateStore,
    given: PeerName | None,
    bridge: str,
    fresh: Callable[[], PeerName] = random_name,
    *,
    is_listed: bool = False,
) -> PeerName:
    """Choose the name of this host and store it; ``given`` is the user's ``--name``.

    ``fresh`` makes a name for a host that has none. If the node replaces a Weave Net router,
    ``fresh`` is :func:`weave_name`. A name from a peers file (``is_listed``) may be any six octets.

    Raises:
        ConfigError: ``fresh`` raises it; ``given`` is a multicast address and was not this host's
            name before; or the name cannot be written.
    """
    stored = store.name()
    if given is not None and given.octets[0] & _MULTICAST and given != stored and not is_listed:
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
    """Return the first available name, in the order given at the top of this module.

    ``fresh`` makes a name if there is none. A stored name may have the multicast bit, which a
    bridge's MAC address cannot have. If the two differ only in that bit, the stored name is used.
    """
    if given is not None:
        return given
    if bridge is not None and bridge != UNKNOWN_PEER:
        if stored is not None and Mac.of_bridge(stored).octets == bridge.octets:
            return stored
        return bridge
    return fresh() if stored is None else stored
