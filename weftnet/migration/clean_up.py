"""Removal of a replaced Weave Net's rules and IPsec state, in an order that exposes nothing.

1. Its port and datapath, by the router. Until then the kernel forwards frames by Weave Net's flows,
   and encrypts them only because of its rules.
2. Its rules for IPsec, then its associations and policies. They would stop this node's VXLAN.
3. Its other rules, once the node's own masquerade and network policy are applied.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence

import anyio

from weftnet.base.errors import PlatformError
from weftnet.base.log import kv
from weftnet.migration import weave_ipsec, weave_rules

log = logging.getLogger(__name__)


async def clean_up(
    bridge: str,
    router_ready: anyio.Event,
    replacements: Sequence[Callable[[], Awaitable[None]]] | None,
    *,
    filters: bool,
) -> None:
    """Remove what Weave Net has left, and log it.

    Each of ``replacements`` waits for some of the node's own rules; with None, Weave Net's stay.
    ``filters``: the node may change the packet filter.
    """
    await router_ready.wait()
    await _logged(weave_ipsec.remove(bridge, with_rules=filters))
    if replacements is not None:
        for applied in replacements:
            await applied()
        await _logged(weave_rules.remove(bridge))


async def _logged(removal: Awaitable[list[str]]) -> None:
    try:
        for what in await removal:
            log.warning("leftover of Weave Net removed", extra=kv(what=what))
    except PlatformError as err:
        log.warning("leftovers of Weave Net not removed", extra=kv(err=str(err)))
