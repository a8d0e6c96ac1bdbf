"""These functions read values from a decoded CNI configuration, with errors that name the key.

``where`` is the path of the enclosing object, such as "ipam.". It is used only in error messages.
Each function raises CniError with code 7 if a value is invalid.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_address,
    ip_interface,
    ip_network,
)
from typing import Any, Final

from weftnet.base.errors import CniError
from weftnet.cni.codes import invalid

Address = IPv4Address | IPv6Address
Interface = IPv4Interface | IPv6Interface
Network = IPv4Network | IPv6Network

_SHOWN_LEN = 64
_NUMBER: Final = re.compile(r"-?[0-9]+(\.[0-9]+)?")
#: The keys of CNI_ARGS that contain a container's name.
_NAMES: Final = ("K8S_POD_NAME", "NERDCTL_CNI_DHCP_HOSTNAME")
#: Six octets as Go's libraries read them: 02:00:5e:10:00:01, 02-00-5e-10-00-01, 0200.5e10.0001.
_MAC: Final = re.compile(
    r"[0-9a-f]{2}([:-])[0-9a-f]{2}(\1[0-9a-f]{2}){4}|([0-9a-f]{4}\.){2}[0-9a-f]{4}", re.IGNORECASE
)


def wrong(where: str, key: str, what: str, value: object) -> CniError:
    """Return the error for a ``value`` at ``key`` that is not a valid ``what``."""
    return invalid(f"{where}{key} is not a valid {what}", repr(value)[:_SHOWN_LEN])


def _quoted(where: str, key: str, what: str, value: object) -> CniError:
    message = f"{where}{key} is a string, not a {what}; remove the quotes"
    return invalid(message, repr(value)[:_SHOWN_LEN])


def refuse_quoted_number(where: str, key: str, value: object) -> None:
    """Refuse a number in quotes, which templates often produce, and advise removing the quotes."""
    if isinstance(value, str) and _NUMBER.fullmatch(value):
        raise _quoted(where, key, "number", value)


def _typed[T: (str, bool)](
    found: Mapping[str, Any], key: str, default: T, kind: type[T], what: str
) -> T:
    value = found.get(key)
    if value is None:
        return default
    if not isinstance(value, kind):
        raise wrong("", key, what, value)
    return value


def text(found: Mapping[str, Any], key: str, default: str = "") -> str:
    """Return a string, or ``default`` if the key is absent or null."""
    return _typed(found, key, default, str, "string")


def flag(found: Mapping[str, Any], key: str, *, default: bool) -> bool:
    """Return a boolean, or ``default`` if the key is absent or null."""
    if found.get(key) in ("true", "false"):
        raise _quoted("", key, "boolean", found[key])
    return _typed(found, key, default, bool, "boolean")


def number(
    found: Mapping[str, Any], key: str, where: str = "", low: int = 0, high: int = 2**32 - 1
) -> int | None:
    """Return a whole number from ``low`` to ``high``; None if the key is absent or null."""
    value = found.get(key)
    if value is None:
        return None
    refuse_quoted_number(where, key, value)
    if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
        raise wrong(where, key, f"whole number from {low} to {high}", value)
    return value


def table(found: Mapping[str, Any], key: str, where: str = "") -> dict[str, Any]:
    """Return an object; an empty one if the key is absent or null."""
    value = found.get(key)
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise wrong(where, key, "object", value)
    return value


def rows(found: Mapping[str, Any], key: str, where: str = "") -> list[Any] | None:
    """Return a list; None if the key is absent or null."""
    value = found.get(key)
    if value is not None and not isinstance(value, list):
        raise wrong(where, key, "list", value)
    return value


def entry(value: object, where: str) -> dict[str, Any]:
    """Return an entry of a list, which has to be an object."""
    if not isinstance(value, dict):
        raise wrong(where, "entry", "object", value)
    return value


def address(value: object, where: str, key: str) -> Address:
    """Read an IP address without prefix length."""
    try:
        return ip_address(_string(value))
    except ValueError as err:
        raise wrong(where, key, "address", value) from err


def optional_address(found: Mapping[str, Any], key: str, where: str = "") -> Address | None:
    """Read an IP address without prefix length; None if the key is absent, null or empty."""
    return None if found.get(key) in (None, "") else address(found[key], where, key)


def interface(value: object, where: str, key: str) -> Interface:
    """Read an IP address with its prefix length."""
    try:
        word = _string(value)
        if "/" not in word:
            raise ValueError(word)
        return ip_interface(word)
    except ValueError as err:
        raise wrong(where, key, "address with prefix length", value) from err


def network(value: object, where: str, key: str, *, strict: bool = True) -> Network:
    """Read a subnet; with ``strict`` refuse one with bits set after the prefix."""
    try:
        word = _string(value)
        if "/" not in word:
            raise ValueError(word)
        return _parse_network(word, strict)
    except ValueError as err:
        raise wrong(where, key, "network address with prefix length", value) from err


@lru_cache(maxsize=256)  # the same few subnets occur in every plugin call
def _parse_network(text: str, strict: bool) -> Network:
    return ip_network(text, strict=strict)


def mac(value: str, where: str, key: str) -> str:
    """Read the MAC address of an interface; return it in lower case and with colons."""
    if _MAC.fullmatch(value) is None:
        raise wrong(where, key, "MAC address", value)
    octets = bytes.fromhex(re.sub("[:.-]", "", value))
    if octets[0] & 1 or not any(octets):
        raise wrong(where, key, "MAC address of an interface", value)
    return octets.hex(":")


def _string(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError(value)
    return value


def requested_names(raw: Mapping[str, Any], args: Mapping[str, str]) -> tuple[str, ...]:
    """Return the names that a runtime gives a container.

    ``raw`` is the network's configuration, ``args`` are the pairs of CNI_ARGS. Podman and runtimes
    of pods name a container by ``K8S_POD_NAME``, nerdctl by ``NERDCTL_CNI_DHCP_HOSTNAME``. The
    capability ``aliases`` has further names, as one list or as a list for each network.
    """
    runtime = raw.get("runtimeConfig")
    aliases = runtime.get("aliases") if isinstance(runtime, dict) else None
    if isinstance(aliases, dict):
        aliases = aliases.get(str(raw.get("name")))
    listed = aliases if isinstance(aliases, list) else []
    names = [args.get(key, "") for key in _NAMES] + [one for one in listed if isinstance(one, str)]
    return tuple(dict.fromkeys(filter(None, names)))
