"""The values of the records on the channel ``WeftNetworks``, and their MessagePack encoding.

There are three kinds of records: a :class:`Claim` says that a host has a network, a :class:`Usage`
describes a host's addresses in one subnet, and an endpoint describes one container on one network.
:data:`CODEC` gives these formats to the replicated table of :mod:`weftnet.mesh.gossip.table`.

Ref: docs/protocol/networks.md#records.
"""

from __future__ import annotations

import enum
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, IPv6Network
from typing import Annotated, Final

import msgspec

from weftnet.base.custom_subnets import Slot
from weftnet.base.ip import Network
from weftnet.contract.networks import DEFAULT_NETWORK, NetworkEndpoint
from weftnet.ipam.address import Cidr, Range
from weftnet.mesh.gossip.table import Codec

CHANNEL: Final = "WeftNetworks"
NAME_LEN_MAX: Final = 255
#: The maximum number of foreign addresses, and of ranges, that one host reports for one subnet.
LIST_MAX: Final = 4096

_Address = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
_Milliseconds = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
NO_WINDOW: Final = Cidr(0, 0)


class Kind(enum.IntEnum):
    """The kinds of records. Claims and usages stay while their host is down; endpoints expire."""

    CLAIM = 1
    USAGE = 2
    ENDPOINT = 3


def is_name(text: str) -> bool:
    """Return whether a text is valid as a network's name. Docker allows nearly any text."""
    return 0 < len(text) <= NAME_LEN_MAX and text.isprintable() and not text.isspace()


def _check_subnet(subnet: Cidr) -> None:
    if not (0 <= subnet.addr < 1 << 32 and 0 <= subnet.prefix_len <= 32 and subnet.is_subnet):
        raise ValueError("not a subnet")


class Settings(msgspec.Struct, frozen=True, omit_defaults=True, order=True, cache_hash=True):
    """The settings that identify a network, and on which all its hosts must agree.

    ``gateway`` is 0 if none was given. If ``subnet`` is a custom subnet, ``slot`` is the first ring
    address of its slot, and ``window`` is the part of the subnet that the slot maps to. ``subnet6``
    is a custom IPv6 subnet. :mod:`weftnet.base.custom_subnets` explains these terms.
    """

    name: str
    subnet: Cidr
    gateway: _Address = 0
    internal: bool = False
    isolated: bool = True
    slot: _Address = 0
    window: Cidr = NO_WINDOW
    subnet6: Annotated[str, msgspec.Meta(max_length=49)] = ""

    def __post_init__(self) -> None:
        _check_subnet(self.subnet)
        if self.slot:
            _check_subnet(self.window)
            _check_subnet(self.ring_subnet)
            if not self.subnet.range.covers(self.window.range):
                raise ValueError("the window is not in the subnet")
        if self.subnet6 and ("%" in self.subnet6 or str(IPv6Network(self.subnet6)) != self.subnet6):
            raise ValueError("not an IPv6 subnet")

    @property
    def ring_subnet(self) -> Cidr:
        """The part of the address range from which the ring allocates for the network."""
        return Cidr(self.slot, self.window.prefix_len) if self.slot else self.subnet

    @property
    def ipv6(self) -> IPv6Network | None:
        """The custom IPv6 subnet."""
        return IPv6Network(self.subnet6) if self.subnet6 else None

    def custom_subnets(self) -> list[Network]:
        """List the subnets that are outside the address range, or outside the IPv6 prefix."""
        ipv4: list[Network] = [IPv4Network(self.subnet)] if self.slot else []
        return [*ipv4, IPv6Network(self.subnet6)] if self.subnet6 else ipv4

    def as_slot(self) -> Slot | None:
        """Return the slot of a custom subnet; None for a subnet in the address range."""
        parts = (self.subnet, self.window, self.ring_subnet)
        return Slot(*map(IPv4Network, parts)) if self.slot else None

    def ranges(self) -> list[Range]:
        """List the ranges that no other isolated network may overlap: the subnets and the slot."""
        found = list(dict.fromkeys((self.subnet.range, self.ring_subnet.range)))
        if (ipv6 := self.ipv6) is not None:
            found.append(Range(int(ipv6.network_address), int(ipv6.broadcast_address) + 1))
        return found

    def overlaps(self, other: Settings) -> bool:
        """Return whether the subnets or slots of two networks overlap."""
        return any(one.overlaps(each) for one in self.ranges() for each in other.ranges())


class Claim(msgspec.Struct, frozen=True, omit_defaults=True):
    """The record that the host with the nickname ``nick`` has a network.

    With ``released``, the host has removed the network and only remembers it. ``created`` is the
    time at which the first host created the network, in milliseconds since 1970.
    """

    settings: Settings
    created: _Milliseconds
    nick: str = ""
    released: bool = False

    def __post_init__(self) -> None:
        name = self.settings.name
        if not is_name(name) or name == DEFAULT_NETWORK or (self.nick and not is_name(self.nick)):
            raise ValueError("not a name")

    @property
    def key(self) -> str:
        """The key of the record."""
        return f"{self.settings.subnet} {self.settings.name}"


class Usage(msgspec.Struct, frozen=True, omit_defaults=True):
    """The record of how a host uses the addresses of one subnet.

    ``member`` names the isolated network with this subnet, if the host is on that network. In that
    case, ``ranges`` are the first and last addresses of the ranges that the network's members may
    have on this host, and ``gateway`` says that one of them has the gateway address.

    ``foreign_addresses`` lie in the subnet, but belong to interfaces that are not on the network.
    ``unnamed`` says that the host uses the subnet without any network. ``client`` is set in the
    record for the whole range, by a host that has no address but those at which it is exposed.
    """

    subnet: Cidr
    member: str = ""
    ranges: tuple[tuple[_Address, _Address], ...] = ()
    gateway: bool = False
    foreign_addresses: tuple[_Address, ...] = msgspec.field(default=(), name="outsiders")
    unnamed: bool = False
    client: bool = False

    def __post_init__(self) -> None:
        _check_subnet(self.subnet)
        if not all(map(self.subnet.range.contains, self.foreign_addresses)):
            raise ValueError("a foreign address is not in the subnet")

    @property
    def key(self) -> str:
        """The key of the record."""
        return str(self.subnet)


class _Endpoint(msgspec.Struct, frozen=True, omit_defaults=True):
    network: str
    container: str
    label: str
    addresses: tuple[tuple[bytes, int], ...]
    names: tuple[str, ...]
    unique: bool = False
    mac: Annotated[bytes, msgspec.Meta(max_length=6)] = b""
    ready: bool = True
    term: Annotated[int, msgspec.Meta(ge=-(1 << 62), le=1 << 62)] | None = None
    ceded: tuple[str, ...] = ()


Value = Claim | Usage | NetworkEndpoint


def encode_value(value: Value) -> bytes:
    """Encode the body of a record."""
    if not isinstance(value, NetworkEndpoint):
        return msgspec.msgpack.encode(value)
    addresses = tuple((each.packed, each.network.prefixlen) for each in value.addresses)
    texts = map(printable, (value.network, value.container, value.label))
    network, container, label = texts
    names, ceded = (tuple(filter(str.isprintable, each)) for each in (value.names, value.ceded))
    mac = bytes.fromhex(value.mac.replace(":", ""))
    state = value.unique, mac, value.ready, value.term, ceded
    return msgspec.msgpack.encode(_Endpoint(network, container, label, addresses, names, *state))


def printable(text: str) -> str:
    """Replace unprintable characters by "?", since other nodes would drop a record with them."""
    return text if text.isprintable() else "".join(c if c.isprintable() else "?" for c in text)


def _decode_value(kind: int, key: str, body: bytes) -> Value | None:
    value: Claim | Usage
    if kind == Kind.CLAIM:
        value = msgspec.msgpack.decode(body, type=Claim)
    elif kind == Kind.USAGE:
        value = msgspec.msgpack.decode(body, type=Usage)
    else:
        return _decode_endpoint(body) if kind == Kind.ENDPOINT else None
    if value.key != key:
        raise ValueError("the key does not match the body")
    return value


def _decode_endpoint(body: bytes) -> NetworkEndpoint:
    raw = msgspec.msgpack.decode(body, type=_Endpoint)
    if not all(
        map(str.isprintable, (raw.network, raw.container, raw.label, *raw.names, *raw.ceded))
    ):
        raise ValueError("not printable")
    addresses = tuple(
        IPv4Interface(each) if len(each[0]) == 4 else IPv6Interface(each) for each in raw.addresses
    )
    state = raw.unique, raw.mac.hex(":"), raw.ready, raw.term, raw.ceded
    return NetworkEndpoint(raw.network, raw.container, raw.label, addresses, raw.names, *state)


CODEC: Final = Codec[Value](encode_value, _decode_value, frozenset((Kind.CLAIM, Kind.USAGE)))
