"""This module names the special idents that IPAM uses for addresses that no container has.

An *ident* is the name under which an address is allocated. Usually it is a container's ID. The
bridge's own addresses have the ident ``weave:expose``. A request with the ident ``_`` is anonymous,
and the allocated address itself is then recorded as the ident.

Ref: docs/protocol/addresses.md#requests.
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
    """Return the ident of a bridge's addresses; an empty ``bridge`` means the node's own bridge."""
    return f"{EXPOSE_IDENT}:{bridge}" if bridge else EXPOSE_IDENT


def exposed_bridge(ident: str) -> str | None:
    """Return the bridge from which :func:`expose_ident` made an ident; None for other idents."""
    head, _, bridge = ident.rpartition(":")
    if ident == EXPOSE_IDENT:
        return ""
    return bridge if head == EXPOSE_IDENT else None
