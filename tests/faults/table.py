"""The table of all tested faults, named as in docs/troubleshoot/failures.md.

To add a fault, write a function that injects and removes it. Then add a row here, and a row
to that page.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Literal

from tests.faults import containers, host, network, processes
from tests.faults.doctor import Finding
from tests.faults.scene import Scene, Staged
from tests.faults.services import Service

REMOTE, LOCAL, HOST, OUTBOUND, NAMES, NEW = Service
#: The finding for a fault that harms nothing: the doctor may warn, but must not fail.
HARMLESS = None


@dataclass(frozen=True)
class Fault:
    """A row of the table.

    ``stage`` stages the fault, yields while it lasts, and then lifts it. ``restart`` restarts the
    node meanwhile. After that, the doctor has the ``finding``, and exactly the services in
    ``stops`` have stopped; those that the fault ``slows`` may pass for stopped. ``at_first`` is
    the finding before the restart, if that is another.
    """

    name: str
    stage: Callable[[Scene], Staged]
    finding: Finding | None
    _: KW_ONLY
    stops: tuple[Service, ...] = ()
    slows: tuple[Service, ...] = ()
    restart: Callable[[Scene], Awaitable[object]] | None = Scene.restart
    at_first: Finding | Literal["the same"] | None = "the same"
    on_first_host: bool = False
    daily: bool = True


_KILL = partial(Scene.restart, kill=True)


def _disk(cause: str, advice: str) -> Callable[..., Fault]:
    finding = Finding("fail", "state-not-writable", f"weft-data.db: .*{cause}", advice=advice)
    return partial(Fault, finding=finding, stops=(NEW,))


_full_disk = _disk("(No space left|is full)", "free some space")
_read_only_disk = _disk("[Rr]ead-?only", "repair it")

_HOST = {
    "a full or read-only disk": (
        _full_disk("full-disk", host.full_disk, daily=False),
        _full_disk("full-disk-after-a-crash", host.full_disk, restart=_KILL),
        _read_only_disk("read-only-disk", host.read_only_disk),
        _read_only_disk("read-only-disk-after-a-crash", host.read_only_disk, restart=_KILL),
        _read_only_disk("container-ends", host.container_ends_on_a_read_only_disk),
    ),
    "a log that nobody reads, or on a full disk": (
        Fault(
            "unread-log",
            host.unread_log,
            Finding(
                "warn", "task-failing", "its log: .* has taken nothing", advice="reads the log"
            ),
        ),
        Fault(
            "log-on-a-full-disk",
            host.log_on_a_full_disk,
            Finding("warn", "task-failing", "its log: No space left", advice="some space"),
            at_first=HARMLESS,
        ),
    ),
    "`nft` fails": (
        Fault(
            "nft-fails",
            host.nft_fails,
            Finding(
                "fail", "packet-filter-failed", "nft: exit status 1", advice="remove that cause"
            ),
            at_first=Finding("fail", "packet filter", "nft: exit status 1"),
            stops=(NEW,),
        ),
    ),
    "a mistake in `weft.env`": (
        Fault(
            "mistake-in-stored-options",
            host.mistake_in_stored_options,
            Finding("fail", "options", "No such option: --nicknam", advice="correct that"),
            restart=None,
        ),
    ),
    "another program has the metrics port": (
        Fault(
            "metrics-port-taken",
            host.metrics_port_taken,
            Finding("warn", "metrics-port-taken", "127.0.0.1:6782", advice="stop it"),
            at_first=HARMLESS,
        ),
    ),
    "a wrong clock": (
        Fault(
            "clock-behind",
            host.clock_behind,
            Finding("warn", "clock-skew", r"\(h1\) is 1\d\d\d s ahead", advice="synchronise"),
            at_first=HARMLESS,
        ),
    ),
    "the node starts slowly, or after a long absence, or without its range and port options": (
        Fault("slow-start", host.slow_start, HARMLESS),
        Fault("long-absence", host.long_absence, HARMLESS),
        Fault("options-left-out", host.options_left_out, HARMLESS, on_first_host=True),
    ),
}

_NO_CONTROL = (NAMES, NEW)
_NO_RESPONSE = Finding("fail", "node", "control does not respond within", advice="watchdog")
_NO_TASK = "no further process or thread"
_NO_FILES = Finding("fail", "node|network", "open files", advice="open files")

_PROCESSES = {
    "control hangs": (
        Fault(
            "control-hangs",
            partial(processes.hangs, "control"),
            _NO_RESPONSE,
            stops=_NO_CONTROL,
            restart=None,
        ),
    ),
    "the router hangs": (
        Fault(
            "router-hangs",
            partial(processes.hangs, "router"),
            Finding("fail", "router", "does not respond", advice="watchdog"),
            stops=(REMOTE,),
            restart=None,
        ),
    ),
    "control stays down, or exits at each start": (
        Fault(
            "control-stays-down",
            processes.control_stays_down,
            Finding("fail", "node", "control does not respond", advice="log"),
            at_first=HARMLESS,
            stops=_NO_CONTROL,
            restart=processes.kill_control,
        ),
        Fault(
            "restart-loop",
            processes.restart_loop,
            Finding("fail", "node", "control cannot start: .*7783", advice="remove that cause"),
            stops=_NO_CONTROL,
            restart=None,
        ),
    ),
    "the node is dead": (
        Fault(
            "dead-node",
            processes.dead_node,
            Finding("fail", "node", "has died", runs="weft launch --detach"),
            stops=(REMOTE, *_NO_CONTROL),
            restart=None,
        ),
    ),
    "the node's cgroup is frozen": (
        Fault(
            "frozen-cgroup",
            processes.frozen,
            _NO_RESPONSE,
            stops=(REMOTE, *_NO_CONTROL),
            restart=None,
        ),
    ),
    "the node gets 1 % of a CPU": (
        Fault(
            "starved-of-cpu",
            processes.starved,
            Finding("fail", ".+", "not respond|no response|not ended within", advice="load"),
            slows=(REMOTE, *_NO_CONTROL),
            restart=None,
        ),
    ),
    "no free process ID": (
        Fault(
            "no-process-ids",
            processes.no_process_ids,
            Finding("fail", "containers", _NO_TASK, advice="limit of tasks"),
            stops=(NEW,),
            restart=None,
        ),
    ),
    "no free process ID, and control dies": (
        Fault(
            "no-process-ids-after-a-crash",
            processes.no_process_ids,
            Finding(
                "fail", "node", f"control cannot start: .*{_NO_TASK}", advice="remove that cause"
            ),
            at_first=Finding("fail", "containers", _NO_TASK),
            stops=_NO_CONTROL,
            restart=processes.kill_control,
        ),
    ),
    "no free file descriptor": (
        Fault("no-open-files", processes.no_open_files, _NO_FILES, stops=_NO_CONTROL, restart=None),
    ),
}


def _ports(cause: str, runs: str = "nft insert") -> Finding:
    return Finding("warn", "ports", cause, runs=runs, advice="security group")


_INBOUND = _ports(r"TCP 7783 is closed to h1 \(10.99.0.1\)")
_NO_DIAL = r"this host cannot dial (h1|10.99.0.1) \(10.99.0.1:7783"
_TO_PEER = "h1 is unreachable: the kernel routes 10.99.0.1 by tun0"

_NETWORK = {
    "the host's firewall closes the ports, inbound or outbound": (
        Fault(
            "ports-closed-inbound",
            partial(network.closed_ports, "input"),
            _INBOUND,
            daily=False,
        ),
        Fault(
            "ports-closed-outbound",
            partial(network.closed_ports, "output"),
            _ports(_NO_DIAL),
        ),
    ),
    "two hosts close the ports inbound, and one node restarts": (
        Fault(
            "ports-closed-on-both-hosts",
            network.closed_ports_on_both_hosts,
            _ports(_NO_DIAL),
            at_first=_INBOUND,
            stops=(REMOTE,),
        ),
    ),
    "the host bans a peer, as fail2ban and CrowdSec do": (
        Fault(
            "ban-in-a-set",
            network.ban_in_a_set,
            _ports(_NO_DIAL),
            stops=(REMOTE,),
        ),
        Fault(
            "ban-by-a-rule",
            network.ban_by_a_rule,
            _ports(_NO_DIAL, "iptables"),
            stops=(REMOTE,),
        ),
    ),
    "`nft flush ruleset`": (Fault("flushed-ruleset", network.flushed_ruleset, HARMLESS),),
    "a rule `NOTRACK` for all packets": (
        Fault(
            "notrack",
            network.notrack,
            Finding("fail", "outbound NAT", "from c2 .* bypass conntrack", advice="notrack"),
            stops=(OUTBOUND,),
        ),
    ),
    "a port forward that names no interface": (
        Fault(
            "port-forward",
            partial(network.nat_rule, "PREROUTING -p tcp --dport 9 -j REDIRECT --to-ports 8080"),
            Finding("warn", "NAT rules", "--dport 9 -j REDIRECT", advice="-i eth0"),
        ),
        Fault(
            "forced-resolver",
            partial(network.nat_rule, "PREROUTING -p udp --dport 53 -j REDIRECT --to-ports 5353"),
            Finding("warn", "NAT rules", "--dport 53 -j REDIRECT", advice="-i eth0"),
        ),
    ),
    "a masquerade that names no interface": (
        Fault("masquerade-all", partial(network.nat_rule, "POSTROUTING -j MASQUERADE"), HARMLESS),
    ),
    "a NAT rule redirects all UDP": (
        Fault(
            "udp-redirected",
            partial(network.nat_rule, "PREROUTING ! -i eth0 -p udp -j REDIRECT --to-ports 5353"),
            Finding("fail", "NAT rules", "-p udp -j REDIRECT", advice="-i eth0"),
            stops=(OUTBOUND,),
        ),
    ),
    "a VPN's default route": (
        Fault("vpn-default-route", partial(network.vpn_routes, "0.0.0.0/1 128.0.0.0/1"), HARMLESS),
    ),
    "a route that is wider than the range, such as 10.0.0.0/8": (
        Fault(
            "vpn-wide-route",
            partial(network.vpn_routes, "10.0.0.0/8"),
            Finding("warn", "range-inside-route", "10.0.0.0/8 on tun0", advice="--allow-overlap"),
        ),
    ),
    "a route to an unused part of the range": (
        Fault(
            "vpn-route-in-range",
            partial(network.vpn_routes, "10.50.7.0/24"),
            Finding("fail", "range-overlap", "10.50.7.0/24 on tun0", advice="remove the route"),
        ),
    ),
    "a routing rule diverts the host's packets to its containers": (
        Fault(
            "vpn-rule-for-containers",
            network.vpn_rule_for_containers,
            Finding("fail", "route", r"by tun0 \(table 52\), not by weave", runs="ip rule add"),
            stops=(HOST, OUTBOUND, NAMES),
        ),
    ),
    "a route or a routing rule diverts the packets to a peer": (
        Fault(
            "vpn-route-to-peer",
            network.vpn_route_to_peer,
            Finding("fail", "peers", _TO_PEER, runs="ip route get", advice="remove it"),
            stops=(REMOTE,),
        ),
        Fault(
            "vpn-rule-for-peer",
            network.vpn_rule_for_peer,
            Finding("fail", "peers", rf"{_TO_PEER} \(table 52\)", runs="ip rule add"),
            stops=(REMOTE,),
        ),
    ),
    "a peer's name no longer resolves": (
        Fault(
            "peer-name-gone",
            host.peer_name_gone,
            Finding("warn", "peer-unreachable", "first.example .* has no address", advice="name"),
            at_first=HARMLESS,
        ),
    ),
    "UDP is blocked between the hosts": (
        Fault(
            "blocked-udp",
            network.blocked_udp,
            Finding("fail", "udp-blocked", "h1.* frames go over TCP", advice="UDP port.* 7783"),
        ),
    ),
    "a link loses many packets": (
        Fault(
            "lossy-link",
            network.lossy_link,
            Finding("warn", "link-lossy", "h1", advice="faulty line"),
            slows=(REMOTE,),
            restart=None,
        ),
    ),
    "an MTU black hole, until the node has found it": (
        Fault(
            "mtu-black-hole",
            network.mtu_black_hole,
            Finding("fail", "peers", "MTU black hole: .* h1", advice="repair the underlay's MTU"),
            stops=(REMOTE,),
            restart=None,
        ),
    ),
    "an MTU black hole, after the node has found it": (
        Fault("mtu-black-hole-found", network.found_mtu_black_hole, HARMLESS),
    ),
}

_CONTAINERS = {
    "a filter cuts off one container of another host": (
        Fault(
            "one-of-two-cut-off",
            containers.one_of_two_cut_off,
            Finding("warn", "containers", "not even ARP .*from c2 to c1 ", advice="doctor' on h1"),
            stops=(REMOTE,),
            restart=None,
        ),
    ),
    "a container has a wrong permanent neighbour entry": (
        Fault(
            "wrong-neighbour-entry",
            containers.wrong_neighbour_entry,
            Finding("warn", "containers", "are lost from c2 to c1 [^,]*$", advice="ip neigh"),
            stops=(REMOTE,),
            restart=None,
        ),
    ),
    "a container takes the address of another": (
        Fault(
            "stolen-address",
            containers.stolen_address,
            Finding("warn", "audit", "thief.* address .* was not given", advice="restart that"),
            restart=None,
        ),
    ),
    "a container changes its MTU or addresses, sets its interface down, or has a firewall": (
        Fault("unusual-settings", containers.unusual_settings, HARMLESS, restart=None),
    ),
}

FAULTS: dict[str, tuple[Fault, ...]] = _HOST | _PROCESSES | _NETWORK | _CONTAINERS
