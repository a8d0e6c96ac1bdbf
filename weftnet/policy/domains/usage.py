"""The learned addresses that pods use, as pairs of pod and destination. Blocking.

The rules with domain names record each new connection in a set. Conntrack has the connections that
stay open, after which a client may reconnect without another query.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from weftnet.base.ip import Family, pack, unpack
from weftnet.linux.packet_filter.conntrack import flow_ends
from weftnet.linux.packet_filter.nft_elements import read_keys
from weftnet.policy.kernel.layout import NAME, ROUTED
from weftnet.policy.kernel.matches import USED_SET
from weftnet.policy.kernel.tables import name_in


def read_usage(pods: Collection[str], learned: Collection[str]) -> set[tuple[str, str]]:
    """Return at least the recent and the open connections from these pods to learned addresses.

    Raises:
        OSError: the kernel refused.
    """
    pairs = flow_ends(set(map(pack, pods)), map(pack, learned))
    for family in Family:
        with suppress(FileNotFoundError):  # no rule for this family has domain names
            keys, length = read_keys(ROUTED, NAME, name_in(family, USED_SET)), family.bits // 8
            pairs.update((key[:length], key[length:]) for key in keys if isinstance(key, bytes))
    return {(unpack(pod), unpack(address)) for pod, address in pairs}
