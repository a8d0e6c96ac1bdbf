"""This module validates and builds the names and aliases of containers' interfaces.

The *host end* is the end of a container's veth pair that is a port of the bridge. Its name has room
for 7 characters after the prefix, which are taken from a hash of the container id and the interface
name. So the names differ between the interfaces of one container, and between containers whose ids
begin with the same characters. The alias of the host end stores the whole container id:

    <container id> SP <interface> [SP <label>]          at most 254 bytes

Ref: docs/reference/host.md#names, docs/protocol/cni.md#environment.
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
#: The name of the bridge and network that Docker adds to a container if none of the container's
#: networks has a gateway.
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
    """Return the name of the host end of a container's interface.

    With ``legacy``, return Weave Net's name, which uses the first 7 characters of the container id.
    """
    if legacy:
        return HOST_PREFIX + container[:_SUFFIX_LEN]
    digest = hashlib.sha256(f"{container}/{ifname}".encode()).hexdigest()
    return HOST_PREFIX + digest[:_SUFFIX_LEN]


class Alias(msgspec.Struct, frozen=True):
    """The content of a host end's alias. ``label`` is text for humans, such as a pod's name."""

    container: str
    ifname: str
    label: str = ""

    def __str__(self) -> str:
        text = f"{self.container} {self.ifname} {self.label}".rstrip()
        return text.encode()[:_ALIAS_LEN_MAX].decode(errors="ignore")

    def names(self, container: str, ifname: str) -> bool:
        """Return whether the alias names this interface of this container, ignoring the label."""
        return (self.container, self.ifname) == (container, ifname)

    @classmethod
    def parse(cls, text: str | None) -> Self | None:
        """Parse the alias of an interface. Return None if the alias does not have our format."""
        container, _, rest = (text or "").partition(" ")
        ifname, _, label = rest.partition(" ")
        try:
            return cls(check_container_id(container), check_ifname(ifname), label)
        except ConfigError:
            return None
