"""Gossip between nodes about their pods. Sans-IO.

A node announces a pod's address as soon as it has attached the pod. The API reports the same some
seconds later; until then the policies on other nodes would not recognise the pod. So an
announcement can expire after a while.

A node also announces its host's addresses in the pod network. The host's programs reach pods from
these, while policies identify the host by its Node's address.

A message is an array in msgpack: the number 1; pods as ``[key, uid, [address, …]]``; the address of
the Node; the host's addresses in the pod network; the number of a request for confirmation, or 0.
Later versions may append more. A confirmation is a unicast: the number 1 and the request's number.
Weave Net forwards the channel's messages without reading it.

Source of truth: docs/protocol/mesh.md#gossip.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Address
from typing import Annotated, Final

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.policy.knowledge.pod_addresses import Attached, PodRef

CHANNEL: Final = "WeftPods"
FORM: Final = 1
#: Lifetime of an announcement; the API shows the address long before.
KEEP_S: Final = 180.0
#: Interval at which a host's addresses are repeated.
REPEAT_S: Final = 60.0
_ITEMS_MAX: Final = 4096
#: Maximum number of addresses kept for all nodes together.
_KEPT_MAX: Final = 1 << 18
_NAME_LEN_MAX: Final = 320
_UID_LEN_MAX: Final = 64

_Number = Annotated[int, msgspec.Meta(ge=0)]


class _Pod(msgspec.Struct, array_like=True):
    key: str
    uid: str
    addresses: list[str]


class Announcement(msgspec.Struct, array_like=True):
    """A message; see the module."""

    form: int
    pods: list[_Pod]
    node: str = ""
    hosts: list[str] = []
    request: _Number = 0


class _Confirmation(msgspec.Struct, array_like=True):
    form: int
    request: _Number


def encode(
    pods: Iterable[Attached], node: str = "", hosts: Iterable[str] = (), *, request: int = 0
) -> list[bytes]:
    """Encode announcements, in as many messages as their number needs; the last has the request."""
    found = [_Pod(each.pod, each.uid, list(each.addresses)) for each in pods]
    parts = [found[at : at + _ITEMS_MAX] for at in range(0, len(found), _ITEMS_MAX)] or [[]]
    own = list(hosts)[:_ITEMS_MAX]
    messages = [Announcement(FORM, part, node, own) for part in parts]
    messages[-1].request = request
    return list(map(msgspec.msgpack.encode, messages))


def decode(data: bytes) -> Announcement | None:
    """Decode a message; return None if it has another form, which a later version may send.

    Raises:
        RemoteProtocolError: the message is malformed, or too long.
    """
    try:
        found = _decoder.decode(data)
        if found.form != FORM:
            return None
        for pod in found.pods:
            if not 0 < len(pod.key) <= _NAME_LEN_MAX or len(pod.uid) > _UID_LEN_MAX:
                raise ValueError("bad name of a pod")
        given = [address for pod in found.pods for address in pod.addresses]
        given += [*found.hosts, *([found.node] if found.node else [])]
        if len(found.pods) > _ITEMS_MAX or len(given) > 2 * _ITEMS_MAX:
            raise ValueError("too many addresses")
        for address in given:
            IPv4Address(address)
    except (msgspec.DecodeError, ValueError, RecursionError) as err:
        raise RemoteProtocolError(f"announcement of pods: {err}") from err
    return found


_decoder: Final = msgspec.msgpack.Decoder(Announcement)


def encode_confirmation(request: int) -> bytes:
    """Encode the confirmation of a request."""
    return msgspec.msgpack.encode(_Confirmation(FORM, request))


def decode_confirmation(data: bytes) -> int | None:
    """Return the number of the confirmed request; None for any other message."""
    try:
        found = msgspec.msgpack.decode(data, type=_Confirmation)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return None
    return found.request if found.form == FORM else None


class Announcements:
    """The unexpired announcements of other nodes."""

    def __init__(self) -> None:
        self._pods: dict[str, tuple[PodRef, float]] = {}
        self._hosts: dict[str, tuple[str, float]] = {}

    def receive(self, found: Announcement, now: float) -> bool:
        """Process an announcement; return whether anything has changed."""
        changed = False
        for pod in found.pods:
            owner = PodRef(pod.key, pod.uid)
            for address in pod.addresses:
                changed |= self._hosts.pop(address, None) is not None
                if address in self._pods or len(self._pods) < _KEPT_MAX:
                    changed |= self._pods.get(address, (None,))[0] != owner
                    self._pods[address] = owner, now + KEEP_S
        for address in found.hosts if found.node else ():
            if address in self._hosts or len(self._hosts) < _KEPT_MAX:
                changed |= self._hosts.get(address, ("",))[0] != found.node
                self._hosts[address] = found.node, now + 3 * REPEAT_S
        return changed

    def refresh_pods(self, now: float) -> None:
        """Extend the lifetime of all pod announcements, while the API cannot replace them."""
        self._pods = {key: (owner, now + KEEP_S) for key, (owner, _) in self._pods.items()}

    def expire(self, now: float) -> bool:
        """Drop expired announcements; return whether there were any."""
        before = len(self._pods) + len(self._hosts)
        self._pods = {key: each for key, each in self._pods.items() if each[1] > now}
        self._hosts = {key: each for key, each in self._hosts.items() if each[1] > now}
        return len(self._pods) + len(self._hosts) != before

    @property
    def pods(self) -> Mapping[str, PodRef]:
        """The pod at each address, as announced by other nodes."""
        return {address: owner for address, (owner, _) in self._pods.items()}

    @property
    def hosts(self) -> Mapping[str, str]:
        """The address of the Node for each host's address in the pod network."""
        return {address: node for address, (node, _) in self._hosts.items()}
