"""Runs the checks of ``weft doctor`` that start from this host's bridge or from its containers."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final, NamedTuple

from weftnet.api.node_view import NodeView
from weftnet.base.ip import Address, Family, Interface
from weftnet.base.text import list_some
from weftnet.base.threads import run_in_thread
from weftnet.containers.audit import Audit
from weftnet.containers.records import Attachment, is_of_docker_driver
from weftnet.contract.warnings import WarningCode
from weftnet.control.ping.queries import PeerQueries
from weftnet.control.proofs import containers, names, outbound
from weftnet.control.proofs.containers import THIS_HOST, Pair, Target
from weftnet.control.proofs.exchange import Sender, open_senders
from weftnet.doctor.check import FAIL, OK, Check
from weftnet.host.files import HostFiles
from weftnet.host.firewall.ruleset import table_name
from weftnet.host.route_checks import bridge_subnets, diversion
from weftnet.host.service import HostService
from weftnet.linux.interface_names import GATEWAY_BRIDGE
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import legacy_tables
from weftnet.state.store import StateStore

ROUTE: Final = "route"
#: Maximum number of container addresses per subnet for which the route is looked up.
_USED_MAX: Final = 128
#: Maximum number of subnets that a check names.
_NAMED_MAX: Final = 3


class Parts(NamedTuple):
    """The parts of a node that the checks need.

    ``running`` lists the containers. ``has_policy`` is true if network policy may apply to them.
    """

    store: StateStore
    host: HostService
    files: HostFiles
    running: Callable[[], Sequence[Attachment]]
    audit: Callable[[], Awaitable[Audit]]
    queries: PeerQueries
    has_policy: bool


class LocalHost:
    """This host's bridge and containers, as they are at the start of a run."""

    def __init__(self, parts: Parts, bridge: str, mtu: int) -> None:
        self.bridge, self._parts, self._mtu = bridge, parts, mtu
        self._exposed = parts.host.exposed
        records = self.attached()
        self._records = random.sample(records, len(records))

    def attached(self) -> list[Attachment]:
        """List the containers that are on the bridge now."""
        records = (each for each in self._parts.running() if each.bridge == self.bridge)
        return [each for each in records if each.addresses and each.under_way is None]

    @contextmanager
    def _senders(self) -> Iterator[tuple[Sender, list[Sender]]]:
        """Yield the host as a sender, and some of its containers."""
        exposed = tuple(each.address for each in self._exposed)
        with ExitStack() as held, open_senders(self._records, self._parts.files) as senders:
            yield Sender(THIS_HOST, self.bridge, self.bridge, exposed, self._mtu, held), senders

    def probe_containers(self, remote: Sequence[Target]) -> list[Pair]:
        """Send probes to the local containers, and to those among ``remote``. Blocks."""
        targets = [*containers.local_targets(self._records), *remote]
        with self._senders() as (host, senders):
            with_ip = not self._parts.has_policy
            return containers.probe_containers(host, senders, targets, with_ip=with_ip)

    def prove_routes(self) -> list[Check]:
        """Ask the kernel for the host's routes to its containers. Blocks."""
        used: list[Interface] = [
            address for record in self._records for address in record.addresses
        ]
        subnets = bridge_subnets(self.bridge)
        found = [
            diversion(
                subnet, self.bridge, [each.ip for each in used if each.ip in subnet][:_USED_MAX]
            )
            for subnet in subnets
        ]
        # Check Docker's gateway bridge too, since replies to its containers' outbound traffic
        # return through that bridge.
        if any(map(is_of_docker_driver, self._records)):
            found += (diversion(one, GATEWAY_BRIDGE) for one in bridge_subnets(GATEWAY_BRIDGE))
        if faults := [*filter(None, found)][:_NAMED_MAX]:
            return [Check(ROUTE, FAIL, *each, WarningCode.RANGE_OVERLAP) for each in faults]
        if not subnets:
            return [Check(ROUTE, OK, "none is needed: this host has no address on the overlay")]
        listed = ", ".join(map(str, subnets[:_NAMED_MAX]))
        return [Check(ROUTE, OK, f"the kernel routes {listed} to {self.bridge}")]

    def prove_names(self, view: NodeView) -> list[Check]:
        """Query the name server, if the node has one. Blocks."""
        if view.names is None:
            return []
        with self._senders() as (host, senders):
            return [names.prove_names(view.names, host, senders)]

    async def prove_outbound(self, targets: Sequence[Address]) -> list[Check]:
        """Test outbound NAT by sending a datagram to one of ``targets``.

        For an exit from which no datagram can be sent, check that the host has a chain for NAT.
        """
        if not self._parts.host.settings.filters_packets:
            return []
        codes = {each.code for each in self._parts.host.view().warnings}

        def probe() -> Check | dict[outbound.Exit, Address | None]:
            plain = [each.address.network for each in self._exposed if not each.masquerade]
            with self._senders() as (host, senders):
                # Under network policy only the host sends, since an egress policy would count a
                # pod's datagram as a denial.
                exits = outbound.find_exits(host, () if self._parts.has_policy else senders, plain)
                has_deny = WarningCode.PACKET_FILTER_DENY in codes
                return outbound.prove_outbound(exits, targets, has_deny=has_deny)

        found = await run_in_thread(probe, abandon_on_cancel=True)
        if isinstance(found, Check):
            return [found]
        parts = []
        if untested := [egress for egress, source in found.items() if source is None]:
            chains = [each["chain"] for each in await nft.list_chains("nat")]
            if missing := [each for each in untested if not self._has_nat_chain(each, chains)]:
                return [outbound.untranslated(missing[0])]
            named = list_some([str(each.source) for each in untested])
            parts.append(f"its chains are installed, but no packet from {named} could test them")
        if sources := sorted({str(each) for each in found.values() if each}):
            labels = sorted({egress.sender.label for egress, source in found.items() if source})
            parts.append(f"packets from {list_some(labels)} leave as {list_some(sources)}")
        detail = "; ".join(parts) or "no container leaves the overlay by this host"
        return [Check(outbound.NAME, OK, detail)]

    def _has_nat_chain(self, egress: outbound.Exit, chains: Sequence[Mapping[str, str]]) -> bool:
        """Return whether the owner of an exit, Docker or this node, has a chain for source NAT."""
        family, own = Family.of(egress.source).nft, table_name(self.bridge)
        tables = {
            each["table"]
            for each in chains
            if each["family"] in (family, "inet") and each["hook"] == "postrouting"
        }
        if egress.bridge == GATEWAY_BRIDGE:
            return bool(tables - {own}) or "nat" in legacy_tables(family)
        return own in tables
