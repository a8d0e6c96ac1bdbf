"""This module updates containers when their host's address in a subnet changes (a *move*).

It covers the containers of CNI, podman and ``weft attach``, which use the host's address as their
gateway and DNS server. Their routes are changed at once. Their resolv.conf belongs to the runtime,
and programs may already have read it. Therefore an nftables table in the container redirects DNS
queries from the former address to the new address.

Ref: docs/protocol/packet-filter.md#moves-of-the-hosts-address.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from functools import partial
from ipaddress import IPv4Network
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import WeftError
from weftnet.base.ip import Address, Family
from weftnet.base.reconciler import Reconciler
from weftnet.cni.cni_record import CniRecord
from weftnet.containers.attachments import Attachments
from weftnet.containers.records import Attachment, has_link, is_of_docker_driver
from weftnet.host.addresses.isolated import Move
from weftnet.host.addresses.reconciler import BridgeAddresses
from weftnet.host.firewall.expressions import TCP_OR_UDP, match, payload
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.conntrack import delete_flows
from weftnet.linux.packet_filter.tables import ADDRESSES
from weftnet.linux.policy_routing import replace_next_hops

_DNS_PORT: Final = 53
#: Priority of the NAT chain: after the redirection to the node's DNS server in the container, and
#: before the container's own NAT rules.
_PRIORITY: Final = -101

#: Maps the host's former address to its new address, for each family.
_Hops = Mapping[Address | None, Address]


class HostMoves:
    """Follows the host's moves for all attachments except the endpoints of Docker's driver."""

    def __init__(self, attachments: Attachments, on_bridge: BridgeAddresses) -> None:
        self._registry, self._host = attachments.registry, attachments.host
        self._plan = attachments.allocations.mapping.plan
        self._on_bridge = on_bridge
        self._unrecorded: deque[Move] = deque()
        self._rounds = Reconciler("record the host's new address", self._record)
        on_bridge.networks.followers.append(self._follow)

    async def run(self) -> None:
        """Update the records after each move, until cancelled."""
        await self._rounds.run()

    async def _follow(self, move: Move) -> None:
        """Reroute the containers.

        This takes no container's lock, because an attach may hold it while waiting for the move.
        """
        for record in self._members(move):
            await self._reroute(record, move)
        self._unrecorded.append(move)
        self._rounds.request()

    async def _record(self) -> None:
        """Update the records, and reroute the containers that were being attached meanwhile."""
        while self._unrecorded:
            await self._on_bridge.until_attached()
            move = self._unrecorded[0]
            for container, ifname in (each.key for each in self._members(move)):
                async with self._registry.lock(container) as locked:
                    record = locked.get(ifname)
                    if (
                        record is not None
                        and (moved := await self._reroute(record, move)) != record
                    ):
                        await locked.put(moved)
            self._unrecorded.popleft()

    def _members(self, move: Move) -> list[Attachment]:
        subnets = self._plan.networks(move.subnet)
        return [
            record
            for record in self._registry.records
            if record.bridge == self._on_bridge.own
            and record.netns
            and not is_of_docker_driver(record)
            and any(each.network in subnets for each in record.addresses)
        ]

    async def _reroute(self, record: Attachment, move: Move) -> Attachment:
        """Change a container's routes and resolver; return its record as it is to be stored."""
        if (joined := self._on_bridge.networks.joined.get(move.subnet)) is None:
            return record
        # Use the current address, because the host may have moved again.
        hops = replace(move, new=joined.ring_address).hops(self._plan)
        try:
            with self._host.files.netns(record.netns) as netns:
                if netns.ident == record.netns_id:
                    await self._host.run(replace_next_hops, netns, hops)
                    if commands := [*_resolver_tables(record, move.subnet, hops)]:
                        await nft.transact(commands, netns=netns)
                        await self._host.run(netns.run, partial(delete_flows, _DNS_PORT))
        except WeftError:
            # Only CNI and podman store a record of their own in the field ``memo``. Without one,
            # the attachment is from `weft attach`. Other code repairs its routes, so the error is
            # ignored.
            if has_link(record) and record.memo:
                raise
        return _moved(record, hops)


def _moved(record: Attachment, hops: _Hops) -> Attachment:
    if not record.memo:
        return record
    stored, texts = CniRecord.of(record), {str(old): str(new) for old, new in hops.items()}
    stored = replace(
        stored,
        gateway=texts.get(stored.gateway, stored.gateway),
        gateway6=texts.get(stored.gateway6, stored.gateway6),
    )
    routes = (replace(one, gateway=hops.get(one.gateway, one.gateway)) for one in record.routes)
    return replace(record, routes=tuple(routes), memo=msgspec.json.encode(stored).decode())


def _resolver_tables(record: Attachment, subnet: IPv4Network, hops: _Hops) -> Iterator[nft.Command]:
    """Yield the commands that redirect queries for the host's former addresses to its current one.

    The former addresses are kept only in the nftables table, because ``podman network reload``
    replaces the attachment's record.
    """
    resolvers = CniRecord.of(record).dns.get("nameservers")
    if not isinstance(resolvers, list):
        return
    for old, new in hops.items():
        family, name = Family.of(new), f"weave_resolver_{subnet.network_address}"
        where = {"family": family.nft, "table": name}
        hook = {"type": "nat", "hook": "output", "prio": _PRIORITY}
        yield {"add": {"table": {"family": family.nft, "name": name}}}
        yield {"add": {"set": where | {"name": "former"} | ADDRESSES[family].command()}}
        if str(old) in resolvers:
            yield {"add": {"element": where | {"name": "former", "elem": [str(old)]}}}
        yield {"add": {"chain": where | {"name": "output"} | hook}}
        yield {"flush": {"chain": where | {"name": "output"}}}
        rule = [
            match(payload(family.nft, "daddr"), "@former"),
            TCP_OR_UDP,
            match(payload("th", "dport"), _DNS_PORT),
            {"dnat": {"addr": str(new)}},
        ]
        yield {"add": {"rule": where | {"chain": "output", "expr": rule}}}
