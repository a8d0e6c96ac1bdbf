"""The idents that are not a container's ID.

An *ident* identifies whom an address is allocated to: a container's ID, ``weave:expose`` for the
bridge itself, or ``_`` for an anonymous allocation, which is recorded with the address as its
ident.

Source of truth: docs/protocol/addresses.md#requests.
"""

from __future__ import annotations

from typing import Final

#: The ident of the bridge's own addresses.
EXPOSE_IDENT: Final = "weave:expose"
#: The ident of former bridge addresses that containers still use as their gateway.
GATEWAY_IDENT: Final = "weave:gateway"
#: The ident of the host's own addresses in isolated networks.
NETWORK_IDENT: Final = "weave:network"
#: The ident for an anonymous request.
ANONYMOUS_IDENT: Final = "_"


def expose_ident(bridge: str = "") -> str:
    """Return the ident of a bridge's addresses; ``bridge`` "" is the node's own."""
    return f"{EXPOSE_IDENT}:{bridge}" if bridge else EXPOSE_IDENT


def exposed_bridge(ident: str) -> str | None:
    """Return the bridge that an ident of :func:`expose_ident` names; None for other idents."""
    head, _, bridge = ident.rpartition(":")
    if ident == EXPOSE_IDENT:
        return ""
    return bridge if head == EXPOSE_IDENT else None
