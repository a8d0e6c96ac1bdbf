"""Names of a container's interfaces: valid names, the host end's name, and the host end's alias.

The name of a veth pair's host end has room for 7 characters after its prefix. They come from a hash
of container id and interface name. So the names differ for several networks of one container, and
for containers whose ids begin alike. The whole container id is stored in the alias of the host end:

    <container id> SP <interface> [SP <label>]          at most 254 bytes

Source of truth: docs/reference/host.md#names, docs/protocol/cni.md#environment.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final, Self

import msgspec

from weftnet.base.errors import ConfigError

HOST_PREFIX: Final = "vethwepl"
CONTAINER_ID_LEN_MAX: Final = 200
IFNAME_LEN_MAX: Final = 15
#: Name of the interface in a container that was attached by hand.
DEFAULT_IFNAME: Final = "ethwe"
#: The bridge, and the network, that Docker adds to a container whose networks have no gateway.
GATEWAY_BRIDGE: Final = "docker_gwbridge"
#: The kernel has 256 bytes for an alias, and needs two of them for termination.
_ALIAS_LEN_MAX: Final = 254
_SUFFIX_LEN: Final = 7
_CONTAINER_ID: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]*")


def check_container_id(text: str) -> str:
    """Return ``text`` if it is a valid container id.

    An id has 1 to 200 characters of ``a-z A-Z 0-9 _ . -`` and begins with a letter or digit.

    Raises:
        ConfigError: ``text`` is not a valid id.
    """
    if len(text) > CONTAINER_ID_LEN_MAX:
        raise ConfigError(f"container id: longer than {CONTAINER_ID_LEN_MAX} characters")
    if not _CONTAINER_ID.fullmatch(text):
        raise ConfigError(
            f'container id: "{text}" must be letters, digits, "_", "." and "-", the first a '
            "letter or digit"
        )
    return text


def check_ifname(text: str) -> str:
    """Return ``text`` if both the kernel and the CNI specification allow it as an interface name.

    Raises:
        ConfigError: ``text`` is not a valid name.
    """
    if (
        not 1 <= len(text.encode()) <= IFNAME_LEN_MAX
        or text in (".", "..")
        or any(char in "/:%" or char.isspace() or not char.isprintable() for char in text)
    ):
        raise ConfigError(
            f'interface name: "{text}" must be 1 to {IFNAME_LEN_MAX} bytes without spaces, '
            '"/", ":" and "%"'
        )
    return text


def host_ifname(container: str, ifname: str, *, legacy: bool = False) -> str:
    """Return the name of a container's host end.

    ``legacy``: name it as Weave Net does, by the first 7 characters of the container id.
    """
    if legacy:
        return HOST_PREFIX + container[:_SUFFIX_LEN]
    digest = hashlib.sha256(f"{container}/{ifname}".encode()).hexdigest()
    return HOST_PREFIX + digest[:_SUFFIX_LEN]


class Alias(msgspec.Struct, frozen=True):
    """The content of a host end's alias; ``label`` is for people, for example a pod's name."""

    container: str
    ifname: str
    label: str = ""

    def __str__(self) -> str:
        text = f"{self.container} {self.ifname} {self.label}".rstrip()
        return text.encode()[:_ALIAS_LEN_MAX].decode(errors="ignore")

    def names(self, container: str, ifname: str) -> bool:
        """Return whether the alias, whatever its label, names this interface of this container."""
        return (self.container, self.ifname) == (container, ifname)

    @classmethod
    def parse(cls, text: str | None) -> Self | None:
        """Parse the text of an interface's alias; return None if this program did not write it."""
        container, _, rest = (text or "").partition(" ")
        ifname, _, label = rest.partition(" ")
        try:
            return cls(check_container_id(container), check_ifname(ifname), label)
        except ConfigError:
            return None
