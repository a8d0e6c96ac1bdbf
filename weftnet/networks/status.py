"""The warnings about named networks. :mod:`weftnet.networks.core` defines the terms."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from weftnet.base.names import PeerName, format_peer
from weftnet.base.text import list_some
from weftnet.contract.features import Feature
from weftnet.contract.networks import DEFAULT_NETWORK, REPLICA_LABEL, NetworkEndpoint
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.ipam.address import Cidr
from weftnet.mesh.interface import Mesh
from weftnet.networks.admission import remedy
from weftnet.networks.catalogue import Catalogue

#: Maximum number of warnings of one kind, and of names in one warning.
_SHOWN_MAX: Final = 10


def warnings(catalogue: Catalogue, unaware: Mapping[PeerName, str]) -> Iterator[NodeWarning]:
    """Yield the warnings about all hosts' networks; ``unaware`` has unaware peers' nicknames."""
    for loser in itertools.islice(catalogue.lost_to, _SHOWN_MAX):
        text = f'"{loser.name}" takes no new containers: {catalogue.conflict(loser)}'
        yield NodeWarning(WarningCode.NETWORK_CONFLICT, text, remedy(catalogue, loser), loser.name)
    for subnet, names in _sharing(catalogue)[:_SHOWN_MAX]:
        yield NodeWarning(
            WarningCode.NETWORKS_SHARE_SUBNET,
            f"the networks {list_some(names, _SHOWN_MAX)} share {subnet}, and are not isolated",
            "once no node runs Weave Net, remove such a network on all hosts, and create it again "
            "without a subnet",
            str(subnet),
        )
    if unaware and any(one.isolated for one in catalogue.claims):
        nodes = sorted(itertools.starmap(format_peer, unaware.items()))
        yield NodeWarning(
            WarningCode.ISOLATION_OLD_NODES,
            f"these nodes cannot enforce the isolation of networks: {list_some(nodes, _SHOWN_MAX)}",
            "migrate them from Weave Net, or give them an address range",
        )


def unfiltered(catalogue: Catalogue, mesh: Mesh) -> Iterator[NodeWarning]:
    """Yield a warning if any node, including this one, has no packet filter to isolate networks."""
    if not any(one.isolated for one in catalogue.claims):
        return
    infos = (*mesh.peer_infos().items(), (mesh.options.name, mesh.own_info()))
    peers = (
        mesh.peers.get(name) for name, info in infos if info and Feature.UNFILTERED in info.features
    )
    if nodes := sorted(format_peer(each.name, each.nick) for each in peers if each):
        yield NodeWarning(
            WarningCode.ISOLATION_UNFILTERED,
            "these nodes do not filter bridged frames, so their containers can get into isolated "
            f"networks: {list_some(nodes, _SHOWN_MAX)}",
            "launch them without --no-packet-filter and IPTABLES_BACKEND=none, on a kernel with "
            "CONFIG_NF_TABLES_BRIDGE",
        )


def duplicate_names(
    endpoints: Mapping[PeerName, Iterable[NetworkEndpoint]], mesh: Mesh
) -> Iterator[NodeWarning]:
    """Yield a warning for each container name of which a host runs an unused copy."""
    copies: dict[tuple[str, str], dict[PeerName, NetworkEndpoint]] = {}
    for peer, own in endpoints.items():
        # Skip a host that frames do not reach: its endpoints stay for a minute after it has failed.
        for one in own if peer == mesh.options.name or mesh.routes.frame_hop(peer) else ():
            copies.setdefault((one.label, one.network), {})[peer] = one
    found: dict[str, dict[PeerName, NetworkEndpoint]] = {}
    for (label, _), of_peers in copies.items():
        is_twice = len(of_peers) > 1
        if label and any(one.is_unused or (is_twice and one.unique) for one in of_peers.values()):
            found.setdefault(label, of_peers)
    return (_unused_copy(found[label], mesh) for label in sorted(found)[:_SHOWN_MAX])


def _unused_copy(copies: Mapping[PeerName, NetworkEndpoint], mesh: Mesh) -> NodeWarning:
    nicks = {one: known.nick if (known := mesh.peers.get(one)) else str(one) for one in copies}
    named = (peer for peer, one in copies.items() if not one.ceded)
    holder = max(named, key=lambda peer: copies[peer].rank(int(peer)), default=None)
    unused = list_some(sorted(nick for peer, nick in nicks.items() if peer != holder))
    copy = next(iter(copies.values()))
    names = f'its names on the network "{copy.network}"'
    if holder is None:
        text = f"{names} do not resolve, because the container that has them does not run"
        first = "start that container"
    else:
        text = f"{names} lead to the container on {nicks[holder]}"
        first = "if you do not need the copy's data, remove it, and set 'scale: 0' for it there"
    return NodeWarning(
        WarningCode.CONTAINER_NAME_TWICE,
        f'the container "{copy.label}" on {unused} is an unused copy: {text}',
        f"{first}. To use the copy instead, run 'weft dns-claim {copy.label}' on its host. If "
        f"these are replicas, give each the label {REPLICA_LABEL}=true",
        copy.label,
        about=tuple(map(str, copies)),
    )


def _sharing(catalogue: Catalogue) -> list[tuple[Cidr, list[str]]]:
    """Group the open networks that share the default subnet, or whose subnets overlap."""
    default = catalogue.space.default
    groups = {default: {DEFAULT_NETWORK}}
    widest: Cidr | None = None
    for subnet, name in sorted((n.subnet, n.name) for n in catalogue.claims if not n.isolated):
        if subnet.range.covers(default.range):
            groups[default].add(name)
            continue
        if widest is None or not widest.range.covers(subnet.range):
            widest = subnet
        groups.setdefault(widest, set()).add(name)
    return [(subnet, sorted(names)) for subnet, names in groups.items() if len(names) > 1]
