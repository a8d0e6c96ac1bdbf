"""Types and parsers for peer names, Ethernet addresses and nicknames.

A peer name is six octets, written as ``ce:01:00:00:00:01``. Names are ordered as 48-bit numbers,
first octet most significant. A name looks like a MAC address and often is one, but the two are
separate types: a peer name may be abbreviated with ``::``, a MAC address may not.

The parsers raise ValueError. The caller turns it into ConfigError if the text came from the user,
and into RemoteProtocolError if it came from a peer.

Ref: docs/protocol/mesh.md#peer-names, vectors ``peer_names.json``.
"""

from __future__ import annotations

import re
from typing import Final, Self

import msgspec

from weftnet.base.text import printable

NAME_LEN: Final = 6
MAC_LEN: Final = 6
NICKNAME_LEN_MAX: Final = 255

_GROUP: Final = re.compile(r"[0-9A-Fa-f]{1,2}")
_MAC: Final = re.compile(r"[0-9A-Fa-f]{2}(:[0-9A-Fa-f]{2}){5}")


class PeerName(msgspec.Struct, frozen=True, order=True, cache_hash=True):
    """The name of a peer. ``octets`` are its 6 bytes as sent on the wire."""

    octets: bytes

    def __post_init__(self) -> None:
        if len(self.octets) != NAME_LEN:
            raise ValueError(f"a peer name has {NAME_LEN} octets, not {len(self.octets)}")

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a name: six groups of one or two hex digits, or fewer around one ``::``.

        With ``::`` one to four groups must be present. Leading blanks are accepted, since Weave Net
        accepts them.

        Raises:
            ValueError: the text has another form.

        Ref: Weave Net 2.8.1 mesh peer_name_mac.go, PeerNameFromString.
        """
        body = text.lstrip(" ")
        head, gap, tail = body.partition("::")
        groups = head.split(":") if head else []
        if gap:
            after = tail.split(":") if tail else []
            present = len(groups) + len(after)
            groups = [*groups, *(["0"] * (NAME_LEN - present)), *after] if 1 <= present <= 4 else []
        if len(groups) != NAME_LEN or not all(_GROUP.fullmatch(group) for group in groups):
            raise ValueError(f'invalid peer name format: "{text}"')
        return cls(bytes(int(group, 16) for group in groups))

    @classmethod
    def from_int(cls, value: int) -> Self:
        """Make a name from its 48-bit number. Raises ValueError for a number that does not fit."""
        try:
            return cls(value.to_bytes(NAME_LEN, "big"))
        except OverflowError as err:
            raise ValueError(f"{value} is not a 48-bit peer name") from err

    def __int__(self) -> int:
        return int.from_bytes(self.octets, "big")

    def __bytes__(self) -> bytes:
        return self.octets

    def __str__(self) -> str:
        return self.octets.hex(":")


#: Weave Net's UnknownPeerName. No peer has this name.
UNKNOWN_PEER: Final = PeerName(bytes(NAME_LEN))


class Mac(msgspec.Struct, frozen=True, order=True):
    """An Ethernet address, 6 bytes in transmission order."""

    octets: bytes

    def __post_init__(self) -> None:
        if len(self.octets) != MAC_LEN:
            raise ValueError(f"a MAC address has {MAC_LEN} octets, not {len(self.octets)}")

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse an address like ``62:66:3f:b7:2e:c1``. Raises ValueError for any other form."""
        if not _MAC.fullmatch(text):
            raise ValueError(f'invalid MAC address: "{text}"')
        return cls(bytes.fromhex(text.replace(":", "")))

    @classmethod
    def of_bridge(cls, name: PeerName) -> Self:
        """Return the MAC address of a peer's bridge: the peer's name with the multicast bit off."""
        return cls(bytes([name.octets[0] & 0xFE]) + name.octets[1:])

    @property
    def is_multicast(self) -> bool:
        """True for multicast addresses and for broadcast."""
        return bool(self.octets[0] & 1)

    def __bytes__(self) -> bytes:
        return self.octets

    def __str__(self) -> str:
        return self.octets.hex(":")


def parse_nickname(text: str) -> str:
    """Return ``text`` if it is a nickname: 1 to 255 printable characters, no blank, ( or ).

    Raises:
        ValueError: the text breaks one of these rules; the message says which.
    """
    if not text:
        raise ValueError("a nickname must not be empty")
    if len(text) > NICKNAME_LEN_MAX:
        raise ValueError(f"a nickname has at most {NICKNAME_LEN_MAX} characters")
    if printable(text) != text or any(char in " ()" for char in text):
        raise ValueError(f"nickname {text!r} holds blanks, brackets or control characters")
    return text


def format_peer(name: PeerName, nick: str) -> str:
    """Format a peer for people: ``name(nick)``."""
    return f"{name}({nick})"
