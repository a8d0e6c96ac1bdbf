"""The feature map, with which two peers introduce themselves: its encoding, parsing and checks.

It is a map of strings, and unknown keys are ignored. The checks run in this order: required keys,
format of peer names, name, short ID, trust, UID, connection ID. The error texts are Weave Net's.

Ref: docs/protocol/mesh.md#features, vectors ``handshake.json``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.go.booleans import parse_bool
from weftnet.base.names import PeerName

FLAVOUR: Final = "mac"
SHORT_ID_BITS: Final = 12
REQUIRED: Final = ("PeerNameFlavour", "Name", "NickName", "UID", "ConnID")

_DECIMAL: Final = re.compile(r"[0-9]{1,32}")


class Features(msgspec.Struct, frozen=True):
    """The introduction of one end.

    ``short_id`` is None for a peer without one. ``overlays`` are the data paths in order of
    preference. ``extra`` holds the keys that Weave Net lacks (:mod:`weftnet.contract.features`).
    """

    name: PeerName
    nick: str
    uid: int
    conn_id: int
    short_id: int | None = None
    trusted: bool = False
    overlays: tuple[str, ...] = ()
    extra: Mapping[str, str] = msgspec.field(default_factory=dict)

    def to_map(self) -> dict[str, str]:
        """Return the map to send."""
        pairs = {
            "ConnID": str(self.conn_id),
            "Name": str(self.name),
            "NickName": self.nick,
            "Overlays": " ".join(self.overlays),
            "PeerNameFlavour": FLAVOUR,
            "Trusted": "true" if self.trusted else "false",
            "UID": str(self.uid),
        }
        if self.short_id is not None:
            pairs["ShortID"] = str(self.short_id)
        return pairs | dict(self.extra)

    @classmethod
    def from_map(cls, pairs: Mapping[str, str]) -> Features:
        """Check and parse a received map.

        Raises:
            RemoteProtocolError: the map is not valid; the message names the first fault.
        """
        for key in REQUIRED:
            if key not in pairs:
                raise RemoteProtocolError(f"Field {key} is missing")
        if pairs["PeerNameFlavour"] != FLAVOUR:
            raise RemoteProtocolError(
                f"Peer name flavour mismatch (ours: '{FLAVOUR}', "
                f"theirs: '{pairs['PeerNameFlavour']}')"
            )
        try:
            name = PeerName.parse(pairs["Name"])
        except ValueError as err:
            raise RemoteProtocolError(str(err)) from err
        short_id = _unsigned(pairs["ShortID"], SHORT_ID_BITS) if "ShortID" in pairs else None
        trusted = _boolean(pairs.get("Trusted", "false"))
        uid = _unsigned(pairs["UID"], 64)
        conn_id = _unsigned(pairs["ConnID"], 64)
        overlays = tuple(pairs.get("Overlays", "").split())
        known = {*REQUIRED, "ShortID", "Trusted", "Overlays"}
        extra = {key: value for key, value in pairs.items() if key not in known}
        return cls(name, pairs["NickName"], uid, conn_id, short_id, trusted, overlays, extra)


def _unsigned(text: str, bits: int) -> int:
    if not _DECIMAL.fullmatch(text):
        raise RemoteProtocolError(f'strconv.ParseUint: parsing "{text}": invalid syntax')
    value = int(text)
    if value >> bits:
        raise RemoteProtocolError(f'strconv.ParseUint: parsing "{text}": value out of range')
    return value


def _boolean(text: str) -> bool:
    if (value := parse_bool(text)) is None:
        raise RemoteProtocolError(f'strconv.ParseBool: parsing "{text}": invalid syntax')
    return value
