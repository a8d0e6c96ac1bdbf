"""The gossip messages by which nodes announce and withdraw their pods' addresses. Sans-IO.

An announcement is a msgpack array with these fields:

    form       the version of the format, 1
    pods       pods that have addresses, each as [key, uid, [IPv4 address, …], [IPv6 address, …]]
    (7 fields) reserved, and sent as "", [], 0, [], "", [], []
    kind       a :class:`Kind`
    withdrawn  pods that have released addresses, in the same form as ``pods``

Later versions may append more fields. A confirmation is a unicast message with two fields: the
version, and the number of the request in a Node's record. Weave Net routers forward all these
messages unread.

Ref: docs/protocol/mesh.md#gossip.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from enum import IntEnum
from typing import Annotated, Any, Final

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.ip import Family
from weftnet.policy.knowledge.pod_addresses import Attached, PodRef
from weftnet.policy.rules.addresses import canonical_address, of_family

CHANNEL: Final = "WeftPods"
FORM: Final = 1
_ITEMS_MAX: Final = 4096
_NAME_LEN_MAX: Final = 320
_UID_LEN_MAX: Final = 64


class Kind(IntEnum):
    """How recent the information about the pods in a message is."""

    #: The message repeats the sender's state. It may be outdated, for example after a partition.
    STATE = 1
    #: The pods have just been attached or detached.
    EVENT = 2


class _Pod(msgspec.Struct, array_like=True):
    key: str
    uid: str
    addresses4: list[str]
    addresses6: list[str] = []

    @property
    def addresses(self) -> list[str]:
        """The addresses of both families."""
        return self.addresses4 + self.addresses6


class Announcement(msgspec.Struct, array_like=True):
    """One message, as described in the module's docstring."""

    form: int
    pods: list[_Pod]
    reserved1: str = ""
    reserved2: list[Any] = []
    reserved3: int = 0
    reserved4: list[Any] = []
    reserved5: str = ""
    reserved6: list[Any] = []
    reserved7: list[Any] = []
    kind: int = Kind.STATE
    withdrawn: list[_Pod] = []

    def claims(self) -> Iterator[tuple[str, PodRef, bool]]:
        """Yield (address, pod, has) for each address. ``has`` is False for a withdrawal."""
        for pods, has in ((self.withdrawn, False), (self.pods, True)):
            for pod in pods:
                yield from ((each, PodRef(pod.key, pod.uid), has) for each in pod.addresses)


class _Confirmation(msgspec.Struct, array_like=True):
    form: int
    request: Annotated[int, msgspec.Meta(ge=0)]


def encode(
    pods: Iterable[Attached], *, kind: Kind = Kind.STATE, withdrawn: Iterable[Attached] = ()
) -> list[bytes]:
    """Encode an announcement as the messages that it needs; none if it has no pods."""
    messages = [
        *(Announcement(FORM, [], kind=kind, withdrawn=each) for each in _parts(withdrawn)),
        *(Announcement(FORM, each, kind=kind) for each in _parts(pods)),
    ]
    return list(map(msgspec.msgpack.encode, messages))


def _parts(pods: Iterable[Attached]) -> list[list[_Pod]]:
    found = [_Pod(each.pod, each.uid, *_by_family(each.addresses)) for each in pods]
    return [found[at : at + _ITEMS_MAX] for at in range(0, len(found), _ITEMS_MAX)]


def _by_family(addresses: Collection[str]) -> tuple[list[str], list[str]]:
    return list(of_family(addresses, Family.IPV4)), list(of_family(addresses, Family.IPV6))


def decode(data: bytes) -> Announcement | None:
    """Decode a message. Return None if it has another format version, as from a later release.

    Raises:
        RemoteProtocolError: the message is malformed, or too long.
    """
    try:
        found = _decoder.decode(data)
        if found.form != FORM:
            return None
        for pod in (pods := found.pods + found.withdrawn):
            if not 0 < len(pod.key) <= _NAME_LEN_MAX or len(pod.uid) > _UID_LEN_MAX:
                raise ValueError("bad name of a pod")
        if len(pods) > _ITEMS_MAX:
            raise ValueError("too many pods")
        _check([address for pod in pods for address in pod.addresses4], Family.IPV4)
        _check([address for pod in pods for address in pod.addresses6], Family.IPV6)
    except (msgspec.DecodeError, ValueError, RecursionError) as err:
        raise RemoteProtocolError(f"announcement of pods: {err}") from err
    return found


def _check(addresses: Collection[str], family: Family) -> None:
    """Raise ValueError unless all addresses are of this family, and in canonical spelling."""
    if len(addresses) > 2 * _ITEMS_MAX:
        raise ValueError("too many addresses")
    for each in addresses:
        if not each or canonical_address(each) != each or Family.of(each) is not family:
            raise ValueError(f"bad address {each[:64]!r}")


_decoder: Final = msgspec.msgpack.Decoder(Announcement)


def encode_confirmation(request: int) -> bytes:
    """Encode the confirmation of a request."""
    return msgspec.msgpack.encode(_Confirmation(FORM, request))


def decode_confirmation(data: bytes) -> int | None:
    """Return the number of the confirmed request; None for any other message."""
    try:
        found = msgspec.msgpack.decode(data, type=_Confirmation)
    except msgspec.DecodeError, ValueError, RecursionError:
        return None
    return found.request if found.form == FORM else None
