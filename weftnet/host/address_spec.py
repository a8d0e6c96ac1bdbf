"""Parses the address arguments of commands such as ``weft expose`` and ``weft attach``.

The forms are ``10.2.1.1/24``, ``ip:10.2.1.1/24``, ``net:10.2.1.0/24`` and ``net:default``.
Addresses and subnets may be IPv4 or IPv6. :mod:`weftnet.ipam.mapping` translates them into ring
addresses, which are the IPv4 addresses that the IPAM ring records.

Ref: docs/reference/scripting.md#output.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Address, ip_interface
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Interface, Network

#: The longest prefix of a subnet with usable addresses.
PREFIX_LEN_MAX: Final = 30
SPECS_MAX: Final = 256


class Access(enum.Enum):
    """What the host forwards for the subnet of an address on its bridge."""

    #: Only the containers' own connections, which are masqueraded, and their published ports.
    CLOSED = "outbound only"
    #: Also connections from other networks. Both directions are masqueraded.
    MASQUERADED = "masqueraded"
    #: Both directions, without masquerade.
    ROUTED = "routed"

    @classmethod
    def of(cls, is_open: bool, masquerade: bool) -> Access:
        """Return the access with these properties. A closed gateway always masquerades."""
        return (cls.MASQUERADED if masquerade else cls.ROUTED) if is_open else cls.CLOSED


class FixedAddress(msgspec.Struct, frozen=True):
    """A request for one specific address."""

    address: Interface


class FromSubnet(msgspec.Struct, frozen=True):
    """A request for any address of a subnet; None stands for the default subnet.

    ``pool`` is the part of the subnet to which a container's address is limited, if any.
    """

    subnet: Network | None
    pool: IPv4Network | None = None


AddressSpec = FixedAddress | FromSubnet


def parse_specs(texts: list[str]) -> list[AddressSpec]:
    """Parse addresses; return a request from the default subnet if there are none.

    Raises:
        ConfigError: one of the texts is not a valid address; the error quotes it.
    """
    if len(texts) > SPECS_MAX:
        raise ConfigError(f"address: more than {SPECS_MAX} were given")
    return [parse_spec(text) for text in texts] or [FromSubnet(None)]


def parse_spec(text: str) -> AddressSpec:
    """Parse one address. Raises the same errors as :func:`parse_specs`."""
    if text == "net:default":
        return FromSubnet(None)
    if text.startswith("net:"):
        return FromSubnet(parse_subnet(text.removeprefix("net:")))
    return FixedAddress(parse_cidr(text.removeprefix("ip:")))


def parse_cidr(text: str) -> Interface:
    """Parse an address of either family, with a prefix length of at least 1.

    Raises:
        ConfigError: the text is not such an address, or no host can have this address.
    """
    remedy = "write ADDRESS/LENGTH, as 10.2.1.1/24, or net:CIDR, or net:default"
    address, slash, length = text.partition("/")
    if not slash or not (length.isascii() and length.isdigit()):
        raise ConfigError(f"address: {text[:64]!r} has no prefix length; {remedy}")
    try:
        cidr = ip_interface(f"{address}/{length}")
    except ValueError as err:
        family = "IPv6" if ":" in address else "IPv4"
        raise ConfigError(f"address: {text[:64]!r} is not an {family} address; {remedy}") from err
    if "%" in address or not is_host_address(cidr):
        raise ConfigError(f"address: {text[:64]!r} is not an address of a host; {remedy}")
    return cidr


def is_host_address(cidr: Interface) -> bool:
    """Return whether an interface can be given this address.

    Link-local IPv6 addresses are refused because the kernel assigns them itself. ``::/8`` is
    refused because it contains the IPv4-mapped addresses.
    """
    ip = cidr.ip
    if isinstance(ip, IPv6Address) and (ip.is_link_local or ip.packed[0] == 0):
        return False
    return cidr.network.prefixlen > 0 and not (
        ip.is_multicast or ip.is_unspecified or ip.is_loopback
    )


def check_length(address: Interface, present: Iterable[Interface]) -> None:
    """Refuse an address that is present with another prefix length.

    If an interface could have the address with both lengths, removing one of them would free the
    address in IPAM while the other still uses it.

    Raises:
        ConfigError: ``address`` is among ``present`` with another prefix length.
    """
    for other in present:
        if other.ip == address.ip and other != address:
            raise ConfigError(
                f"address: {address} is already present as {other}; remove that one first"
            )


def parse_subnet(text: str) -> Network:
    """Parse a subnet that has usable addresses.

    Raises:
        ConfigError: the text is not a network, has host bits, or has fewer than four addresses.
    """
    cidr = parse_cidr(text)
    if cidr.ip != cidr.network.network_address:
        raise ConfigError(f"address: net:{text} has host bits set; write net:{cidr.network}")
    longest = cidr.max_prefixlen - 32 + PREFIX_LEN_MAX
    if cidr.network.prefixlen > longest:
        raise ConfigError(
            f"address: net:{text} has no usable addresses; /{longest} is the smallest"
        )
    return cidr.network
