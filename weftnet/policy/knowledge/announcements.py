"""The gossip messages by which nodes announce and withdraw their pods' addresses. Sans-IO.

An announcement is a msgpack array with these fields:

    form       the version of the format, 1
    pods       pods that have addresses, each as [key, uid, [IPv4 address, …], [IPv6 address, …]]
    node4      the IPv4 address of the sender's Node
    hosts4     the IPv4 addresses of the sender's host in the pod network
    request    the number of a request for confirmation, or 0
    others4    other hosts, each as [address in the pod network, address of its Node]
    node6, hosts6, others6    the same three fields for IPv6
    kind       a :class:`Kind`
    withdrawn  pods that have released addresses, in the same form as ``pods``

IPv6 has separate fields because release 0.2 drops a message with an IPv6 address in an IPv4 field.
Later versions may append more fields. A confirmation is a unicast message with two fields: the
version, and the number of the request. Weave Net routers forward all these messages unread.

The fields about hosts, the requests and the confirmations serve nodes of earlier releases
(:mod:`weftnet.policy.knowledge.old_nodes`).

Ref: docs/protocol/mesh.md#gossip.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from enum import IntEnum
from itertools import chain
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.ip import Family
from weftnet.policy.knowledge.pod_addresses import Attached, PodRef
from weftnet.policy.rules.addresses import canonical_address, of_family

CHANNEL: Final = "WeftPods"
FORM: Final = 1
_ITEMS_MAX: Final = 4096
_NAME_LEN_MAX: Final = 320
_UID_LEN_MAX: Final = 64

_Number = Annotated[int, msgspec.Meta(ge=0)]


class Kind(IntEnum):
    """How recent the information about the pods in a message is."""

    #: The sender runs an earlier release, which does not send this field.
    OLD = 0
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
    """One message, as described in the module's docstring.

    In ``others6``, at least one address of each pair is IPv6.
    """

    form: int
    pods: list[_Pod]
    node4: str = ""
    hosts4: list[str] = []
    request: _Number = 0
    others4: list[tuple[str, str]] = []
    node6: str = ""
    hosts6: list[str] = []
    others6: list[tuple[str, str]] = []
    kind: int = Kind.OLD
    withdrawn: list[_Pod] = []

    @property
    def node(self) -> tuple[str, ...]:
        """The Node's address in each family in which it has one."""
        return tuple(filter(None, (self.node4, self.node6)))

    @property
    def hosts(self) -> list[str]:
        """The host's addresses of both families."""
        return self.hosts4 + self.hosts6

    def claims(self) -> Iterator[tuple[str, PodRef, bool]]:
        """Yield (address, pod, has) for each address. ``has`` is False for a withdrawal."""
        for pods, has in ((self.withdrawn, False), (self.pods, True)):
            for pod in pods:
                yield from ((each, PodRef(pod.key, pod.uid), has) for each in pod.addresses)


class _Confirmation(msgspec.Struct, array_like=True):
    form: int
    request: _Number


def encode(
    pods: Iterable[Attached],
    node: tuple[str, ...] = (),
    hosts: Collection[str] = (),
    *,
    request: int = 0,
    kind: Kind = Kind.STATE,
    withdrawn: Iterable[Attached] = (),
) -> list[bytes]:
    """Encode an announcement, split into several messages if needed. The last has the request."""
    node4, node6 = (next(iter(each), "") for each in _by_family(node))
    hosts4, hosts6 = (each[:_ITEMS_MAX] for each in _by_family(hosts))
    empty = Announcement(FORM, [], node4, hosts4, node6=node6, hosts6=hosts6, kind=kind)
    messages = [
        *(replace(empty, withdrawn=each) for each in _parts(withdrawn)),
        *(replace(empty, pods=each) for each in _parts(pods)),
    ] or [empty]
    messages[-1].request = request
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
        ipv4 = [address for pod in pods for address in pod.addresses4]
        ipv6 = [address for pod in pods for address in pod.addresses6]
        ipv4 += chain(found.hosts4, filter(None, [found.node4]), *found.others4)
        ipv6 += chain(found.hosts6, filter(None, [found.node6]))
        _check(ipv4, Family.IPV4)
        _check(ipv6, Family.IPV6)
        _check(list(chain(*found.others6)), Family.IPV4, Family.IPV6)
    except (msgspec.DecodeError, ValueError, RecursionError) as err:
        raise RemoteProtocolError(f"announcement of pods: {err}") from err
    return found


def _check(addresses: Collection[str], *families: Family) -> None:
    """Raise ValueError unless all addresses are of these families, and in canonical spelling."""
    if len(addresses) > 2 * _ITEMS_MAX:
        raise ValueError("too many addresses")
    for each in addresses:
        if not each or canonical_address(each) != each or Family.of(each) not in families:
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
