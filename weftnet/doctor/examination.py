"""The checks that ``weft doctor`` makes of the host: everything there that a node depends on.

The checks change nothing and need no running node. The checks that a running node makes itself are
in :mod:`weftnet.control.proofs`. ``fail`` means that the network cannot work in this state.
``warn`` means that it will not work well, or not for all containers. Before the first launch, a
fault that the launch corrects is reported as ``ok``.

Ref: docs/reference/host.md#bridge-settings, docs/protocol/packet-filter.md#tables,
docs/internals/testing.md#weave-nets-smoke-tests, docs/protocol/packet-filter.md#kernel-facts.
"""

from __future__ import annotations

import os
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any, Final

import anyio
import msgspec

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import ConfigError, PlatformError
from weftnet.base.ip import Family, Network
from weftnet.base.threads import run_in_thread
from weftnet.base.user_namespace import in_user_namespace
from weftnet.contract.warnings import WarningCode, from_report
from weftnet.doctor.check import CONTAINERS, FAIL, OK, WARN, Check, either
from weftnet.doctor.kubernetes import examine_cluster
from weftnet.doctor.lans import examine_lans
from weftnet.doctor.managers import examine_managers
from weftnet.doctor.reported import with_report
from weftnet.doctor.weave_docker import examine_docker, examine_docker_host, examine_docker_version
from weftnet.host import bridge as bridges
from weftnet.host import overlap
from weftnet.host.addresses.kernel import list_gateways
from weftnet.host.files import HostFiles
from weftnet.host.firewall import (
    bridge_netfilter,
    firewalld,
    missing_parts,
    reverse_path,
    ruleset,
    third_party,
)
from weftnet.host.firewall.chain_analysis import Scope
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.firewall.firewall import try_rules
from weftnet.host.needed_settings import closed_forwarding, kernel_tables, sysctl
from weftnet.host.overlap import third_party_routes
from weftnet.linux import kernel
from weftnet.linux.devices import FAST_DATAPATH, PACKET_END, PORT
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import legacy_in_use
from weftnet.linux.packet_filter.nft_parts import Part
from weftnet.linux.settings.forwarding import uplinks
from weftnet.linux.settings.ipv6 import ipv6_problem, kernel_families
from weftnet.migration import leftovers
from weftnet.options.common import DEFAULT_RANGE, PROC
from weftnet.options.node import LaunchOptions

_REACHABLE_MS: Final = "5000"
#: Time to wait before checking again, so that a node that has just started can repair its bridge
#: and its rules.
_REPAIR_S: Final = 1.0
#: The remedy if a route overlaps the allocation range after a node has run here. It does not
#: suggest another range, because the node would then lose its addresses and its peers.
_KEEP_RANGE: Final = "remove the route, or accept it with the node's option --allow-overlap"


class DoctorOptions(msgspec.Struct, frozen=True):
    """The settings for one run of the checks.

    Attributes:
        range_: the allocation range.
        allowed: networks whose routes are allowed to overlap the range.
        files: translates paths of the host into the paths that this process sees.
        node: the JSON report of the node that runs on this host, or None if no node runs.
        api: the addresses of the node's HTTP API.
        plan: the IPv6 prefix, and the address families for which the host is checked.
        launch: the node's options.
        has_served: whether a node has run on this host.
        has_own_range: whether ``range_`` is the range that this node uses.
    """

    bridge: str
    range_: IPv4Network
    allowed: tuple[Network, ...] = ()
    files: HostFiles = msgspec.field(default_factory=HostFiles)
    node: dict[str, Any] | None = None
    api: tuple[str, ...] = ()
    plan: AddressPlan = IPV4_ONLY
    launch: LaunchOptions = msgspec.field(default_factory=LaunchOptions)
    has_served: bool = False
    has_own_range: bool = True

    @classmethod
    def of(
        cls, bridge: str, range_: str | None, allowed: Iterable[str], host_root: str = ""
    ) -> DoctorOptions:
        """Read the options of the command line.

        Raises:
            ConfigError: a range is not a valid network, or the host's root is not a directory.
        """
        return cls(
            bridge,
            _network("--ipalloc-range", range_ or DEFAULT_RANGE),
            overlap.parse_allowed(allowed),
            HostFiles.of(host_root, PROC),
        )


def examine(options: DoctorOptions) -> list[Check]:
    """Run all checks in order. A check that cannot be made reports the reason. Blocking."""
    checks = anyio.run(_examine, options)
    if options.node is not None and any(
        check.is_repairable and check.state != OK for check in checks
    ):
        time.sleep(_REPAIR_S)
        return anyio.run(_examine, options)
    return checks


def with_node(node_checks: list[Check], host_checks: list[Check]) -> list[Check]:
    """Merge the node's checks with the host's, omitting host checks with the same warning code."""
    explained = {check.code for check in node_checks} - {None}
    if any(check.name == CONTAINERS and check.state != OK for check in node_checks):
        host_checks = [check.suspected() for check in host_checks]
    return [*node_checks, *(check for check in host_checks if check.code not in explained)]


async def _examine(options: DoctorOptions) -> list[Check]:
    if problem := kernel.version_problem():
        return [Check("kernel", FAIL, problem, "boot a newer kernel")]
    checks = [_privilege(), *_ipv6(options), *_forwarding(options), _tun(), _bridge_netfilter()]
    checks += _kernel_tables()
    checks += examine_managers(options.files, options.bridge)
    checks += await _guarded("bridge", _bridge, options)
    checks += await _guarded("joined LANs", _lans, options)
    checks += await _guarded("predecessor", _predecessor, options)
    checks += await _guarded("packet filter", _packet_filter, options)
    if nft.have_nft():  # these checks need nft
        if problem := nft.version_problem(await nft.version()):
            checks.append(Check("nft", WARN, problem, "upgrade nftables"))
        checks += await _guarded("nftables", _nftables, options)
        checks += await _guarded("forward policy", _forward_policy, options)
        checks += await _guarded("iptables", _iptables, options)
        checks += await _guarded("Weave Net", _weave_net, options)
    checks += examine_docker(options.files)
    if options.node is None or options.node.get("DockerDriver"):
        checks += examine_docker_version(options.files)
    checks += examine_docker_host(os.environ, options.api)
    overlaps = {WarningCode.RANGE_OVERLAP, WarningCode.RANGE_INSIDE_ROUTE}
    # Skip the overlap check if the running node has reported an overlap itself, because a node in a
    # pod words the remedy for a cluster.
    is_reported = not overlaps.isdisjoint(each.code for each in from_report(options.node or {}))
    if not (is_reported and options.has_own_range):
        checks += await _guarded("overlap", _overlap, options)
    checks += examine_cluster(options.files, options.plan.ranges(options.range_), os.environ)
    node = options.node
    if await _is_before_launch(options):
        checks = [each.before_launch() for each in checks]
    return checks if node is None else with_report(node, checks)


async def _is_before_launch(options: DoctorOptions) -> bool:
    """Return whether no node has started since the host booted.

    A node leaves its bridge and its nftables table behind, so their absence is the evidence.
    """
    if options.node is not None:
        return False
    try:
        if await run_in_thread(bridges.read, options.bridge) is None:
            return True
        return await nft.list_table(Family.IPV4.nft, ruleset.table_name(options.bridge)) is None
    except PlatformError:  # Another check reports this error.
        return False


async def _guarded(
    name: str, check: Callable[[DoctorOptions], Awaitable[list[Check]]], options: DoctorOptions
) -> list[Check]:
    try:
        return await check(options)
    except PlatformError as err:
        if os.geteuid() != 0 and err.denied:
            return []  # The "privilege" check already reports that we are not root.
        return [Check(name, FAIL, str(err), "solve this problem, then run weft doctor again")]


# Checks ------------------------------------------------------------------------------------------


def _privilege() -> Check:
    if os.geteuid() == 0:
        return Check("privilege", OK, "root")
    return Check("privilege", WARN, "not root: some checks see nothing", "run weft doctor as root")


def _ipv6(options: DoctorOptions) -> list[Check]:
    if Family.IPV6 not in options.plan.families:
        return []
    if problem := ipv6_problem(options.bridge):
        return [Check("IPv6", FAIL, problem.detail, problem.remedy, WarningCode.IPV6_DISABLED)]
    return [Check("IPv6", OK, "enabled")]


def _forwarding(options: DoctorOptions) -> list[Check]:
    name = "ip_forward"
    code, closed = (
        WarningCode.FORWARDING_DISABLED,
        [*closed_forwarding(options.bridge, options.plan.families)],
    )
    if closed and options.node and code not in (each.code for each in from_report(options.node)):
        return [Check(name, OK, f"{closed[0][0]} is 0, so the host is no gateway")]
    found = [
        Check(
            name,
            FAIL,
            f"{setting} is 0: {effect}",
            f"{command}, and keep it in /etc/sysctl.d",
            code,
        )
        for setting, effect, command in closed
    ]
    return found or [Check(name, OK, "the host forwards packets")]


def _tun(device: Path = Path("/dev/net/tun")) -> Check:
    if device.exists():
        return Check("tun", OK, f"{device} is there")
    remedy = "pass it into this container" if in_user_namespace() else "modprobe tun"
    return Check(
        "tun",
        FAIL,
        f"no {device}: frames cannot be captured",
        f"{remedy}, or weft launch --capture packet",
    )


def _bridge_netfilter() -> Check:
    name = bridge_netfilter.MODULE
    check = either(
        bridge_netfilter.is_loaded(),
        name,
        "the kernel module is loaded",
        f"the kernel module is not loaded, so these do not work: {bridge_netfilter.LACKING}",
        FAIL,
        bridge_netfilter.REMEDY,
        WarningCode.BRIDGE_NETFILTER_MISSING,
    )
    return check.repairable() if check.state != OK and bridge_netfilter.is_loadable() else check


def _kernel_tables() -> Iterator[Check]:
    """Compare with their limits the kernel tables that grow with the number of containers."""
    for table in kernel_tables():
        detail = table.detail
        yield either(
            not table.is_nearly_full,
            table.what,
            detail,
            detail,
            FAIL,
            table.remedy,
            WarningCode.KERNEL_TABLE_FULL,
        )


async def _bridge(options: DoctorOptions) -> list[Check]:
    name = options.bridge
    state = await run_in_thread(bridges.read, name)
    if state is None:
        return [Check("bridge", OK, f"there is no {name} yet; the router makes it")]
    if state.kind != "bridge":
        remedy = "the network needs a bridge: name another with --weave-bridge"
        return [Check("bridge", FAIL, f"{name} is a {state.kind or 'plain link'}", remedy)]
    restart = "weft launch corrects it"
    checks = [
        either(state.up, "bridge", f"{name} is up", f"{name} is down", FAIL, restart),
        either(
            not state.stp,
            "spanning tree",
            "off",
            "on: a new port forwards nothing for 30 s",
            WARN,
            f"ip link set {name} type bridge stp_state 0",
        ),
        either(
            not state.snooping,
            "snooping",
            "multicast reaches every host",
            "on: if the network has a querier, multicast stays on this host",
            WARN,
            f"ip link set {name} type bridge mcast_snooping 0",
        ),
        either(
            all(_notices_moves(name, family) for family in options.plan.families),
            "neighbours",
            "moved containers are noticed soon",
            "the bridge keeps old neighbour entries too long: moved containers are noticed late",
            WARN,
            restart,
        ),
    ]
    # If br_netfilter is not loaded, _bridge_netfilter() reports that instead.
    for family in options.plan.families if bridge_netfilter.is_loaded() else ():
        tool = bridges.FILTERS[family]
        checks.append(
            either(
                state.filters(family),
                "bridge-nf",
                f"{tool} sees bridged packets",
                f"{tool} does not see bridged packets: Services and network policy fail between"
                " pods of one node",
                FAIL,
                f"ip link set {name} type bridge nf_call_{tool} 1",
            )
        )
    if state.port_hairpin is not None:
        checks.append(
            either(
                not state.port_hairpin,
                "hairpin",
                f"off for {PORT}",
                f"hairpin mode is on for {PORT}: frames come back to the router",
                FAIL,
                f"bridge link set dev {PORT} hairpin off",
            )
        )
        checks.append(
            either(
                not state.port_wrong,
                "router's port",
                f"{PORT} passes every frame",
                f"{PORT} does not pass every frame",
                FAIL,
                f"bridge link set dev {PORT} {' '.join(state.port_wrong)}",
            )
        )
    return [each.repairable() for each in checks]


def _notices_moves(bridge: str, family: Family) -> bool:
    setting = f"net.ipv{family.version}.neigh.{bridge.replace('.', '/')}.base_reachable_time_ms"
    return sysctl(setting) in (_REACHABLE_MS, None)


async def _lans(options: DoctorOptions) -> list[Check]:
    reported = None if options.node is None else from_report(options.node)
    return await examine_lans(await _overlay(options, options.bridge), reported)


async def _predecessor(_: DoctorOptions) -> list[Check]:
    """Check that no bridge port or datapath of a Weave Net router is left.

    Weave Net's bridge and its containers' veth pairs are no fault, because a node keeps using them.
    """
    name = "predecessor"
    found = await run_in_thread(bridges.predecessor)
    remedy = "stop Weave Net, then weft launch --adopt, once; containers stay attached"
    left = [PORT] if found.pair and found.other_end != PACKET_END else []
    left += [FAST_DATAPATH] if found.datapath else []
    if left:
        return [
            Check(name, FAIL, f"{' and '.join(left)} left by Weave Net's fast datapath", remedy)
        ]
    if found.pair and not found.is_read:
        detail = (
            f"{PORT} is a veth that no process reads, of Weave Net or weft launch --capture packet"
        )
        return [Check(name, WARN, detail, f"if Weave Net made it: {remedy}")]
    return [Check(name, OK, "no port of another router is left")]


async def _packet_filter(options: DoctorOptions) -> list[Check]:
    if not nft.have_nft():
        detail = "nft is not installed, so no packet filter can be checked"
        return [Check("packet filter", FAIL, detail, "install nftables")]
    if not _manages_rules(options):
        return [Check("packet filter", OK, "the node has no rules of its own")]
    checks = [await _table(options.bridge, Family.IPV4)]
    # The IPv6 table protects the router's TCP and UDP ports even if the overlay has no IPv6 prefix.
    # In that case the table is reported only if it has a fault.
    if checks[0].state != WARN and Family.IPV6 in kernel_families():
        check = await _table(options.bridge, Family.IPV6)
        checks += [check] if check.state != OK or options.plan.prefix is not None else []
    return checks


def _manages_rules(options: DoctorOptions) -> bool:
    launch, backend = options.launch, third_party.Backend.of(os.environ)
    return not launch.no_packet_filter and backend is not backend.NONE


async def _nftables(options: DoctorOptions) -> list[Check]:
    """Test whether the kernel would accept a node's rules. A running node reports that itself."""
    name, plan = "nftables", options.plan
    if options.node is not None or not _manages_rules(options):
        return []
    rules = ruleset.HostRules(options.bridge, has_prefix=plan.prefix is not None)
    try:
        missing = await try_rules(rules, plan.ranges(options.range_))
    except nft.MissingPartsError as err:
        return [
            Check(name, FAIL, err.reason, missing_parts.REMEDY, WarningCode.PACKET_FILTER_FAILED)
        ]
    checks = [Check.of(name, each) for each in missing_parts.warnings(missing)]
    # Only optional features need the remaining parts of nftables, so a missing part is just a note.
    others = await nft.find_missing({each for each in Part if each.table not in missing})
    notes = [Check(name, OK, each.text) for each in missing_parts.warnings(others)]
    return [*checks, *notes] or [Check(name, OK, "the kernel takes the node's rules")]


async def _table(bridge: str, family: Family) -> Check:
    table = f"{family.nft} {ruleset.table_name(bridge)}"
    listing = await nft.list_table(family.nft, ruleset.table_name(bridge))
    if listing is None:
        detail = f"there is no table {table}"
        return Check("packet filter", WARN, detail, "weft launch installs it").repairable()
    needed = {"forward", "input"}
    is_exposed = any(comment.startswith("exposed ") for _, comment in nft.comments(listing))
    if is_exposed and not nft.elements(listing, ruleset.PLAIN_SET):
        needed.add("postrouting")  # The NAT chain exists only while something is masqueraded.
    missing = needed - {each["chain"]["name"] for each in listing if "chain" in each}
    return either(
        not missing,
        "packet filter",
        f"table {table} with {len(nft.comments(listing))} rules",
        f"table {table} lacks {', '.join(sorted(missing))}",
        FAIL,
        "weft launch puts it back; to see which program removes it, run: nft monitor",
    ).repairable()


async def _forward_policy(options: DoctorOptions) -> list[Check]:
    """Check whether the rules of other programs drop forwarded traffic.

    The check covers the node's bridge and every bridge to which the node gave a gateway address.
    """
    name = "forward policy"
    with_gateway = await run_in_thread(_bridges_with_gateway)
    with_ipv6 = Family.IPV6 in options.plan.families
    backend = third_party.Backend.of(os.environ)
    found: dict[third_party.Blocker, None] = {}
    for bridge in dict.fromkeys((options.bridge, *with_gateway)):
        obstacles = await third_party.find_blockers(await _overlay(options, bridge), backend)
        found |= dict.fromkeys(obstacles)
        if zone := await firewalld.other_zone(bridge):
            detail = f"it has {bridge} in its zone {zone}, which may refuse traffic"
            remedy = firewalld.command(bridge, "change")
            found[third_party.Blocker("firewalld", detail, remedy, Scope.PARTIAL)] = None
    if with_ipv6 and (state := await run_in_thread(bridges.read, options.bridge)):
        is_exposed = Family.IPV6 in map(Family.of, state.addresses)
        found |= dict.fromkeys(() if is_exposed else await reverse_path.find_filters())
    if not found:
        return [Check(name, OK, "no other program drops what goes between containers")]
    checks = []
    for blocker in found:
        # A rule that only blocks traffic between containers and other networks is OK, because the
        # operator intends that.
        result = {Scope.TOTAL: FAIL, Scope.PARTIAL: WARN}.get(blocker.scope, OK)
        detail, remedy = (
            f"{blocker.chain}: {blocker.detail}",
            "" if result == OK else blocker.remedy,
        )
        is_suspect = blocker.scope is Scope.UNKNOWN
        checks.append(Check(name, result, detail, remedy, None, blocker.is_liftable, is_suspect))
    return checks


async def _overlay(options: DoctorOptions, bridge: str) -> Overlay:
    """Describe the overlay on ``bridge``. A running node's range overrides the options' range."""
    state = await run_in_thread(bridges.read, bridge)
    networks = [each.network for each in state.addresses] if state else []
    if bridge == options.bridge:
        running = ((options.node or {}).get("IPAM") or {}).get("Range")
        networks += options.plan.ranges(IPv4Network(running or options.range_))
    return Overlay(bridge, tuple(networks), Family.IPV6 in options.plan.families, uplinks())


def _bridges_with_gateway() -> list[str]:
    return [bridge for bridge, _ in list_gateways()]


async def _iptables(options: DoctorOptions) -> list[Check]:
    chains = {(each["chain"]["family"], each["chain"]["table"]) for each in await nft.list_chains()}
    families = options.plan.families
    mixed = [
        family
        for family in families
        if legacy_in_use(family.nft) and (family.nft, "filter") in chains
    ]
    tool = bridges.FILTERS[next(iter(mixed), Family.IPV4)]
    return [
        either(
            not mixed,
            "iptables",
            "only one kind of it is in use",
            f"{tool}-legacy and {tool}-nft both hold rules: a packet has to pass both",
            WARN,
            "let all software use one of them, then delete the rules of the other",
        )
    ]


async def _weave_net(_: DoctorOptions) -> list[Check]:
    found = await leftovers.find_rules()
    if not found:
        return [Check("Weave Net", OK, "nothing of it is left here")]
    remedy = "if it does not run here any more: weft launch --adopt, once, removes it"
    return [Check("Weave Net", WARN, f"left here: {', '.join(found)}", remedy)]


async def _overlap(options: DoctorOptions) -> list[Check]:
    routes = await run_in_thread(third_party_routes, options.bridge)
    checks = []
    for range_ in options.plan.ranges(options.range_):
        try:
            overlap.check_range(range_, routes, options.allowed)
        except overlap.OverlapError as err:
            is_fixed = options.has_served and options.has_own_range
            checks.append(
                Check("overlap", FAIL, err.detail, _KEEP_RANGE if is_fixed else err.remedy)
            )
        else:
            checks.append(Check("overlap", OK, f"no route of this host into {range_}"))
    return checks


def _network(option: str, text: str) -> IPv4Network:
    try:
        return IPv4Network(text)
    except ValueError as err:
        raise ConfigError(f"{option}: {err}; write a network such as {DEFAULT_RANGE}") from err
