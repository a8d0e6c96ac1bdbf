"""The checks that ``weft doctor`` makes of the host: everything there that a node depends on.

The checks change nothing and need no running node. ``fail`` means that the network cannot work in
this state. ``warn`` means that it will not work well, or not for all containers.

Whatever a node checks itself has one function, which returns warnings. If a node runs, the doctor
prints that node's warnings. Otherwise it calls the same functions. The tests in which a running
node sends packets are in :mod:`weftnet.control.proofs`.

Ref: docs/reference/host.md#bridge-settings, docs/protocol/packet-filter.md#tables,
docs/internals/testing.md#weave-nets-smoke-tests, docs/protocol/packet-filter.md#kernel-facts.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterator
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
from weftnet.contract.warnings import NodeWarning, WarningCode, from_report
from weftnet.doctor.check import CONTAINERS, FAIL, OK, WARN, Check, drifted
from weftnet.doctor.kubernetes import examine_cluster
from weftnet.doctor.lans import examine_lans
from weftnet.doctor.managers import examine_managers
from weftnet.doctor.openings import untested, with_command
from weftnet.doctor.reported import examine_report, with_warnings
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
from weftnet.host.firewall.translations import find_translations
from weftnet.host.needed_settings import kernel_tables, sysctl, warnings_of
from weftnet.host.range_watch import range_warnings
from weftnet.linux import kernel
from weftnet.linux.devices import PORT
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import legacy_in_use
from weftnet.linux.packet_filter.nft_parts import Part
from weftnet.linux.settings.forwarding import uplinks
from weftnet.migration import leftovers
from weftnet.migration.conflicts import check_devices
from weftnet.options.node import LaunchOptions

#: The proofs whose packets the host's NAT rules apply to.
_ROUTED_PROOFS: Final = ("name server", "outbound NAT")
_REACHABLE_MS: Final = "5000"
_MAINTAINED: Final = "the node corrects that within a minute; if it does not, see the node's log"


class DoctorOptions(msgspec.Struct, frozen=True):
    """The settings for one run of the checks.

    Attributes:
        range_: the allocation range.
        allowed: networks whose routes are allowed to overlap the range.
        files: translates paths of the host into the paths that this process sees.
        node: the JSON report of the node that runs on this host, or None if no node runs.
        proofs: the checks of the node's processes and options, and those that the node has made.
        api: the addresses of the node's HTTP API.
        plan: the IPv6 prefix, and the address families for which the host is checked.
        launch: the node's options.
        is_range_in_use: whether a node has served with ``range_`` on this host.
    """

    bridge: str
    range_: IPv4Network
    allowed: tuple[Network, ...] = ()
    files: HostFiles = msgspec.field(default_factory=HostFiles)
    node: dict[str, Any] | None = None
    proofs: tuple[Check, ...] = ()
    api: tuple[str, ...] = ()
    plan: AddressPlan = IPV4_ONLY
    launch: LaunchOptions = msgspec.field(default_factory=LaunchOptions)
    is_range_in_use: bool = False


def examine(options: DoctorOptions) -> list[Check]:
    """Run all checks in order. A check that cannot be made reports the reason. Blocking."""
    return anyio.run(_examine, options)


async def _examine(options: DoctorOptions) -> list[Check]:
    checks = list(options.proofs)
    if problem := kernel.version_problem():
        return [*checks, Check("kernel", FAIL, problem, "boot a newer kernel")]
    if options.node is None:
        checks.append(untested(options.launch.port, "no node responds"))
    checks += [_privilege(), _tun(), *_without_warnings(options)]
    checks += examine_managers(options.files, options.bridge)
    checks += await _guarded("bridge", _bridge, options)
    checks += await _guarded("joined LANs", _lans, options)
    checks.append(_predecessor(options))
    checks += await _guarded("packet filter", _packet_filter, options)
    if nft.have_nft():  # these checks need nft
        if problem := nft.version_problem(await nft.version()):
            checks.append(Check("nft", WARN, problem, "upgrade nftables"))
        checks += await _guarded("nftables", _nftables, options)
        checks += await _guarded("forward policy", _forward_policy, options)
        checks += await _guarded("NAT rules", _nat_rules, options)
        checks += await _guarded("iptables", _iptables, options)
        checks += await _guarded("Weave Net", _weave_net, options)
    checks += examine_docker(options.files)
    if options.node is None or options.node.get("DockerDriver"):
        checks += examine_docker_version(options.files)
    checks += examine_docker_host(os.environ, options.api)
    checks += examine_cluster(options.files, options.plan.ranges(options.range_), os.environ)
    checks += examine_report(options.node or {})
    return [await with_command(each) for each in with_warnings(checks, [*_warnings(options)])]


def _warnings(options: DoctorOptions) -> Iterator[NodeWarning]:
    """Yield the warnings of the running node, or else those that a node would have."""
    ranges = options.plan.ranges(options.range_)
    if options.node is not None:
        yield from from_report(options.node)
    else:
        yield from warnings_of(options.bridge, options.plan.families)
        if not (bridge_netfilter.is_loaded() or bridge_netfilter.is_loadable()):
            yield bridge_netfilter.missing("modprobe does not find it")
        if options.is_range_in_use:
            yield from range_warnings(ranges, options.bridge, options.allowed, {})
    # Only the launch's check suggests other ranges, with which a node would lose its addresses.
    for range_ in () if options.is_range_in_use else ranges:
        try:
            overlap.check_range(range_, overlap.third_party_routes(options.bridge), options.allowed)
        except overlap.OverlapError as err:
            yield NodeWarning(WarningCode.RANGE_OVERLAP, err.detail, err.remedy)


def _without_warnings(options: DoctorOptions) -> Iterator[Check]:
    """Yield the checks that pass unless one of :func:`_warnings` replaces them."""
    if Family.IPV6 in options.plan.families:
        yield Check("IPv6", OK, "enabled")
    yield Check("ip_forward", OK, "the host forwards packets, if its containers need that")
    yield Check(bridge_netfilter.MODULE, OK, "the kernel has this module")
    yield from (Check(table.what, OK, table.detail) for table in kernel_tables())
    for range_ in options.plan.ranges(options.range_):
        yield Check("overlap", OK, f"no route of this host into {range_}")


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


def _tun() -> Check:
    if (device := Path("/dev/net/tun")).exists():
        return Check("tun", OK, f"{device} is there")
    remedy = "pass it into this container" if in_user_namespace() else "modprobe tun"
    return Check(
        "tun",
        FAIL,
        f"no {device}: frames cannot be captured",
        f"{remedy}, or weft launch --capture packet",
    )


async def _bridge(options: DoctorOptions) -> list[Check]:
    name = options.bridge
    state = await run_in_thread(bridges.read, name)
    if state is None:
        return [Check("bridge", OK, f"there is no {name} yet; the router makes it")]
    if state.kind != "bridge":
        remedy = "the network needs a bridge: name another with --weave-bridge"
        return [Check("bridge", FAIL, f"{name} is a {state.kind or 'plain link'}", remedy)]
    families = options.plan.families
    is_slow = not all(_notices_moves(name, family) for family in families)
    # For each setting: its check, whether it is wrong, the state then, and both details.
    settings = [
        ("bridge", not state.up, FAIL, f"{name} is up", f"{name} is down"),
        ("spanning tree", state.stp, WARN, "off", "on: a new port forwards nothing for 30 s"),
        ("snooping", state.snooping, WARN, "off", "on: multicast may stay on this host"),
        ("neighbours", is_slow, WARN, "entries expire soon", "moved containers are noticed late"),
    ]
    # If br_netfilter is not loaded, its own check reports that instead.
    for family in families if bridge_netfilter.is_loaded() else ():
        tool = bridges.FILTERS[family]
        sees, misses = (f"{tool} {verb} bridged packets" for verb in ("sees", "does not see"))
        settings.append(("bridge-nf", not state.filters(family), FAIL, sees, misses))
    if state.port_hairpin is not None:
        needs = f"{PORT} does not pass every frame; it needs: {' '.join(state.port_wrong)}"
        settings += [
            ("hairpin", state.port_hairpin, FAIL, f"off for {PORT}", f"on for {PORT}"),
            ("router's port", bool(state.port_wrong), FAIL, f"{PORT} passes every frame", needs),
        ]
    return [
        drifted(check, result, wrong, _MAINTAINED, has_node=options.node is not None)
        if is_wrong
        else Check(check, OK, right)
        for check, is_wrong, result, right, wrong in settings
    ]


def _notices_moves(bridge: str, family: Family) -> bool:
    setting = f"net.ipv{family.version}.neigh.{bridge.replace('.', '/')}.base_reachable_time_ms"
    return sysctl(setting) in (_REACHABLE_MS, None)


async def _lans(options: DoctorOptions) -> list[Check]:
    overlay = await _overlay(options, options.bridge)
    return await examine_lans(overlay, has_node=options.node is not None)


def _predecessor(options: DoctorOptions) -> Check:
    """Make the launch's check for devices of a Weave Net router. A running node has passed it."""
    name = "predecessor"
    # The first call finds only a fast datapath. The second also finds a veth pair, which a node
    # with --capture packet may have left too.
    for capture, state in (
        () if options.node else (("packet", FAIL), (options.launch.capture, WARN))
    ):
        try:
            check_devices(capture)
        except ConfigError as err:
            detail = str(err).removeprefix("--adopt: ").partition("; ")[0]
            remedy = "stop Weave Net, then weft launch --adopt, once; containers stay attached"
            return Check(name, state, detail, remedy)
    return Check(name, OK, "no port of another router is left")


async def _packet_filter(options: DoctorOptions) -> list[Check]:
    """Test whether nft works. A running node verifies its own tables, and warns of any fault."""
    name = "packet filter"
    if not nft.have_nft():
        detail = "nft is not installed, so no packet filter can be checked"
        return [Check(name, FAIL, detail, "install nftables")]
    if not _manages_rules(options):
        return [Check(name, OK, "the node has no rules of its own")]
    # The node runs nft only when rules change, so it may not know yet that nft is broken.
    await nft.list_table("ip", ruleset.table_name(options.bridge), with_elements=False)
    return [Check(name, OK, "the node keeps its rules applied while it runs")]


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


async def _forward_policy(options: DoctorOptions) -> list[Check]:
    """Check whether the rules of other programs drop forwarded traffic.

    The check covers the node's bridge and every bridge to which the node gave a gateway address.
    """
    name = "forward policy"
    with_gateway = [bridge for bridge, _ in await run_in_thread(list_gateways)]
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
    is_broken = any(each.name == CONTAINERS and each.state != OK for each in options.proofs)
    checks = []
    for blocker in found:
        # A rule that only blocks traffic between containers and other networks is OK, because the
        # operator intends that. A rule of unknown effect is a suspect only if packets are lost.
        result = {Scope.TOTAL: FAIL, Scope.PARTIAL: WARN}.get(blocker.scope, OK)
        detail = f"{blocker.chain}: {blocker.detail}"
        if blocker.scope is Scope.UNKNOWN and is_broken:
            check = Check(name, WARN, detail, "check whether it drops the containers' packets")
        elif blocker.is_liftable:
            check = drifted(name, result, detail, blocker.remedy, has_node=options.node is not None)
        else:
            check = Check(name, result, detail, "" if result == OK else blocker.remedy)
        checks.append(check)
    return checks


async def _nat_rules(options: DoctorOptions) -> list[Check]:
    """Check whether other programs' NAT rules take packets of containers."""
    name, spares_bridged = "NAT rules", _manages_rules(options)
    overlay = await _overlay(options, options.bridge)
    found = await find_translations(overlay, spares_bridged=spares_bridged)
    has_failed = any(each.state == FAIL and each.name in _ROUTED_PROOFS for each in options.proofs)
    checks = []
    for each in found:
        state = FAIL if has_failed or each.scope is Scope.TOTAL else WARN
        checks.append(Check(name, state, f"{each.chain}: {each.detail}", each.remedy))
    return checks or [Check(name, OK, "none takes packets of containers by accident")]


async def _overlay(options: DoctorOptions, bridge: str) -> Overlay:
    """Describe the overlay on ``bridge``."""
    state = await run_in_thread(bridges.read, bridge)
    networks = [each.network for each in state.addresses] if state else []
    if bridge == options.bridge:
        networks += options.plan.ranges(options.range_)
    return Overlay(bridge, tuple(networks), Family.IPV6 in options.plan.families, uplinks())


async def _iptables(options: DoctorOptions) -> list[Check]:
    chains = {(each["chain"]["family"], each["chain"]["table"]) for each in await nft.list_chains()}
    for family in options.plan.families:
        if legacy_in_use(family.nft) and (family.nft, "filter") in chains:
            tool = bridges.FILTERS[family]
            detail = f"{tool}-legacy and {tool}-nft both hold rules: a packet has to pass both"
            remedy = "let all software use one of them, then delete the rules of the other"
            return [Check("iptables", WARN, detail, remedy)]
    return [Check("iptables", OK, "only one kind of it is in use")]


async def _weave_net(_: DoctorOptions) -> list[Check]:
    found = await leftovers.find_rules()
    if not found:
        return [Check("Weave Net", OK, "nothing of it is left here")]
    remedy = "if it does not run here any more: weft launch --adopt, once, removes it"
    return [Check("Weave Net", WARN, f"left here: {', '.join(found)}", remedy)]
