"""The chains of all nftables tables, by netlink.

``nft -j list chains`` aborts if the name of any chain is not UTF-8, which would hide all others.

Source of truth: Linux include/uapi/linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

from typing import Final

from weftnet.linux.netlink import HEADER, NETFILTER, NetlinkSocket, read_attributes, text_of
from weftnet.linux.packet_filter.nft_events import FAMILIES, SUBSYSTEM, request_generation

_GET_CHAINS: Final = SUBSYSTEM << 8 | 4
_TABLE, _NAME, _HOOK, _TYPE = 1, 3, 4, 7
_HOOK_NUMBER: Final = 1
_ATTRIBUTES_AT: Final = HEADER.size + 4
_FAMILY_NAMES: Final = {number: name for name, number in FAMILIES.items()}
_HOOKS: Final = dict(enumerate(("prerouting", "input", "forward", "output", "postrouting")))
_DUMPS_MAX: Final = 3


def dump_chains(of_type: str) -> list[dict[str, str]]:
    """List the chains of the families for IP and bridges, with the keys of nft's JSON. Blocks.

    With ``of_type``, only base chains of that type are listed.

    Raises:
        OSError: the kernel has no nftables, or this process lacks the privilege.
    """
    wanted = of_type.encode()
    with NetlinkSocket(NETFILTER) as kernel:
        for _ in range(_DUMPS_MAX):  # a dump skips chains if others are deleted meanwhile
            generation = request_generation(kernel)
            # the search spares the decoding of kube-proxy's thousands of chains
            messages = [each for each in kernel.stream(_GET_CHAINS, bytes(4)) if wanted in each]
            if request_generation(kernel) == generation:
                break
    chains = (_decode(each) for each in messages if each[HEADER.size] in _FAMILY_NAMES)
    return [each for each in chains if not of_type or each.get("type") == of_type]


def _decode(message: bytes) -> dict[str, str]:
    found = read_attributes(message[_ATTRIBUTES_AT:])
    chain = {
        "family": _FAMILY_NAMES[message[HEADER.size]],
        "table": text_of(found[_TABLE]),
        "name": text_of(found[_NAME]),
    }
    if _HOOK in found:
        hook = int.from_bytes(read_attributes(found[_HOOK])[_HOOK_NUMBER], "big")
        chain |= {"type": text_of(found[_TYPE]), "hook": _HOOKS.get(hook, "ingress")}
    return chain
