"""The records of denied connections that nodes, the HTTP API and the CLI exchange. Sans-IO."""

from __future__ import annotations

import time
from collections.abc import Mapping
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Annotated, Final

import msgspec

from weftnet.base.text import list_some

_NAMED_MAX: Final = 10


class Denial(msgspec.Struct, rename="pascal", frozen=True):
    """A denied connection; with ``audited``, one that audit mode has let pass.

    ``number`` counts the denials since the process started. ``time_s`` is Unix time. ``source`` and
    ``destination`` are ``namespace/name`` of a pod, or "" if no pod is known. ``node`` is the Node
    that has denied the connection; it is "" in a node's list of its own denials.
    """

    number: int
    time_s: Annotated[float, msgspec.Meta(ge=0, le=1e11)]
    protocol: str
    source: str
    source_address: str
    destination: str
    destination_address: str
    port: int
    direction: str
    reason: str
    audited: bool = False
    node: str = ""

    @property
    def service(self) -> str:
        """The protocol and the port, such as ``TCP 80``."""
        return f"{self.protocol} {self.port}" if self.port else self.protocol

    @property
    def verdict(self) -> str:
        """The direction and the outcome, such as ``ingress denied``."""
        return f"{self.direction} {'would be denied' if self.audited else 'denied'}"

    @property
    def ends(self) -> tuple[str, str]:
        """The source and the destination, each with its pod if it has one."""
        return (
            _describe_end(self.source, self.source_address),
            _describe_end(self.destination, self.destination_address),
        )

    @property
    def tenant(self) -> str:
        """The tenant against whose limits this denial counts; see :func:`tenant_of`."""
        return tenant_of(self.source, self.destination)

    def text(self) -> str:
        """Return a human-readable line."""
        at = time.strftime("%H:%M:%S", time.localtime(self.time_s))
        node = f" [{self.node}]" if self.node else ""
        return f"{at} {self.service} {' → '.join(self.ends)}: {self.verdict}; {self.reason}{node}"

    def involves(self, namespace: str, pod: str) -> bool:
        """Return whether the pod at either end matches both shell patterns. "" matches anything."""
        if not namespace and not pod:
            return True
        ends = (each.partition("/") for each in (self.source, self.destination) if each)
        return any(
            fnmatchcase(within, namespace or "*") and fnmatchcase(name, pod or "*")
            for within, _, name in ends
        )


def _describe_end(pod: str, address: str) -> str:
    return f"{pod} ({address})" if pod else address


def tenant_of(source: str, destination: str) -> str:
    """Return the *tenant* against whose limits a denial counts. Each argument is a pod's key or "".

    The tenant is the sender's namespace, so that a flood does not use up the share of its target.
    Senders that are not pods form one tenant for each namespace that they send to.
    """
    return source.partition("/")[0] if source else f"to {destination.partition('/')[0]}"


class Absence(StrEnum):
    """The reason why the denials of a node are missing."""

    NO_KEY = "no-key"
    UNREACHABLE = "unreachable"
    NO_RESPONSE = "no-response"
    UNPUBLISHED = "unpublished"


_ABSENCES: Final = {
    Absence.NO_KEY: "Weave Net or no network policy runs there",
    Absence.UNREACHABLE: "not reachable in the mesh",
    Absence.NO_RESPONSE: "no response",
    Absence.UNPUBLISHED: "this node has not published its key; see 'weft status' about the API",
}


class ClusterDenials(msgspec.Struct, rename="pascal", frozen=True):
    """A batch of denials from all nodes, sorted by time.

    A client passes ``cursor`` in its next request to get the later denials. ``omitted`` counts
    the denials that were left out because of a limit. ``nodes`` is the number of Nodes. ``missing``
    names the Nodes whose denials do not arrive, each with the reason.
    """

    denials: list[Denial]
    cursor: str
    omitted: int
    nodes: int
    missing: dict[str, Absence]

    def gaps(self) -> list[str]:
        """Return a sentence for each reason why nodes are missing."""
        return _gaps(self.missing)

    def changes(self, before: ClusterDenials) -> list[str]:
        """Return sentences about the nodes that are newly missing, or no longer."""
        found = _gaps(dict(self.missing.items() - before.missing.items()))
        if back := before.missing.keys() - self.missing.keys():
            found.append(f"no longer missing: {list_some(sorted(back), _NAMED_MAX)}")
        return found


def _gaps(missing: Mapping[str, Absence]) -> list[str]:
    return [
        f"no denials from {list_some(sorted(names), _NAMED_MAX)}: {why}"
        for absence, why in _ABSENCES.items()
        if (names := [name for name, each in missing.items() if each is absence])
    ]
