"""Tests that ``weft doctor`` finds faults, and that clean-up removes Weftnet's state.

Clean-up must leave everything that belongs to other programs.
"""

from __future__ import annotations

import dataclasses
import json
import os
from ipaddress import IPv4Interface, IPv4Network
from pathlib import Path

import anyio
import pytest
from msgspec import to_builtins

from tests.control.processes import ROOT, weft
from tests.host.firewall.kernels import lacking
from tests.host.netns_host import ruleset, sh
from tests.native.namespace import in_new_netns
from weftnet.base.address_plan import parse_plan
from weftnet.base.errors import ConfigError, NetlinkError
from weftnet.contract.warnings import NodeWarning, Severity, WarningCode
from weftnet.control import reset
from weftnet.doctor import examination as doctor
from weftnet.doctor import reported
from weftnet.doctor.check import OK, Check
from weftnet.doctor.examination import DoctorOptions
from weftnet.doctor.managers import examine_managers
from weftnet.host.addresses.kernel import add_gateway
from weftnet.host.files import HostFiles
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.ports import Port
from weftnet.host.firewall.ruleset import Exposed, HostRules
from weftnet.host.joined_bridges import join_bridges
from weftnet.host.overlap import parse_allowed
from weftnet.kube_pod.prepare import DROP_INS
from weftnet.options.node import LaunchOptions

RANGE = IPv4Network("10.32.0.0/12")
WELL = (
    "ip link add weave type bridge mcast_snooping 0 nf_call_iptables 1; ip link set weave up;"
    "ip tuntap add vethwe-bridge mode tap;"
    "ip link set vethwe-bridge master weave;"
    "echo 0 > /proc/sys/net/ipv6/conf/weave/accept_ra;"
    "echo 5000 > /proc/sys/net/ipv4/neigh/weave/base_reachable_time_ms;"
    "echo 1 > /proc/sys/net/ipv4/ip_forward"
)
FULL = HostRules(exposed=(Exposed(IPv4Interface("10.32.0.1/12")),))
PORTS = {
    name: Port(addresses=(IPv4Interface(address),))
    for name, address in (("vethwepl1", "10.1.0.1/24"), ("vethwepl2", "10.2.0.1/24"))
}


def install(rules: HostRules = FULL) -> None:
    async def run() -> None:
        firewall = Firewall(rules)
        await firewall.reconcile()
        await firewall.apply(dataclasses.replace(rules, ports=PORTS))

    anyio.run(run)


def examined(*allowed: str, **changes) -> list[Check]:
    """Return the checks that do not pass."""
    options = DoctorOptions("weave", RANGE, parse_allowed(allowed), **changes)
    checks = [each for each in doctor.examine(options) if each.state != OK]
    assert all(check.remedy for check in checks)
    return checks


def found(*allowed: str, **changes) -> dict[str, str]:
    return {check.name: check.state for check in examined(*allowed, **changes)}


@pytest.mark.slow
@in_new_netns
def test_a_healthy_host() -> None:
    sh(WELL)
    install()
    assert found() == {}
    done = weft("doctor")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.endswith("all is well\n")


@in_new_netns
def test_before_the_first_launch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only what the launch would leave is a failure."""
    sh("echo 1 > /proc/sys/net/ipv4/ip_forward; iptables-nft -P FORWARD DROP")
    assert "fail" not in found().values()
    with monkeypatch.context() as patch:
        patch.setenv("IPTABLES_BACKEND", "legacy")
        assert found()["forward policy"] == "fail"
    sh("iptables-nft -A FORWARD -s 10.0.0.0/8 -j DROP")
    assert found()["forward policy"] == "fail"


@in_new_netns
def test_a_broken_nft_is_named_before_the_node_needs_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    sh(WELL)
    install()
    (tmp_path / "nft").symlink_to("/bin/false")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    (check,) = examined(node={})
    assert (check.name, check.state) == ("packet filter", "fail")
    assert "nft: exit status 1" in check.detail


@pytest.mark.slow
@in_new_netns
def test_the_rules_are_tried_before_the_first_launch() -> None:
    for part, state, named in (
        ("bridge", "warn", "CONFIG_NF_TABLES_BRIDGE, so containers' router advertisements"),
        ("masquerade", "fail", "CONFIG_NFT_MASQ"),
        ("limit", "ok", "CONFIG_NFT_LIMIT, so network policy does not log"),
    ):
        with lacking(part):
            checks = doctor.examine(DoctorOptions("weave", RANGE))
        (check,) = (each for each in checks if each.name == "nftables")
        assert (check.state, named in check.detail) == (state, True), check
    assert ruleset() == ""


IPV6_ONLY = (
    "echo 0 > /proc/sys/net/ipv4/ip_forward; echo 1 > /proc/sys/net/ipv6/conf/all/forwarding;"
    "echo 0 > /proc/sys/net/bridge/bridge-nf-call-ip6tables;"
    "echo 5000 > /proc/sys/net/ipv6/neigh/weave/base_reachable_time_ms;"
    "ip link set weave type bridge nf_call_ip6tables 1; ip link set lo up;"
    "ip route add 10.32.0.0/12 dev lo"  # the numbers are on no interface, so this does no harm
)
NFT_RULE = (
    "nft 'add table %s x; add chain %s x c { type filter hook %s priority 0; }; add rule %s x c %s'"
)


def third_party(family: str, hook: str, rule: str) -> str:
    return NFT_RULE % (family, family, hook, family, rule)


@pytest.mark.slow
@in_new_netns
def test_a_host_with_only_ipv6() -> None:
    def problems(*allowed: str) -> list[Check]:
        return examined(*allowed, plan=parse_plan("fd00:32::/56", "ipv6"))

    sh(f"{WELL}; {IPV6_ONLY}")
    install(HostRules(has_prefix=True))
    done = weft("doctor", "--ipalloc-range6", "fd00:32::/56", "--ip-families", "ipv6")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.endswith("all is well\n")
    for fault, name in (
        ("echo 0 > /proc/sys/net/ipv6/conf/all/forwarding", "ip_forward"),
        (third_party("bridge", "forward", "ether type ip6 drop"), "forward policy"),
        (third_party("inet", "forward", "meta nfproto ipv6 iifname weave drop"), "forward policy"),
    ):
        sh(fault)
        (check,) = problems()
        assert (check.name, check.state) == (name, "fail")
        sh(check.remedy.partition("run: ")[2] or check.remedy.split("'")[1])
    sh("ip link set weave type bridge nf_call_ip6tables 0")
    assert found(node={}, plan=parse_plan("fd00:32::/56", "ipv6")) == {"bridge-nf": "fail"}
    sh("ip route add fd00:32:0:5::/64 dev lo")
    (check,) = problems()
    assert check.remedy.endswith("--allow-overlap fd00:32:0:5::/64")
    assert problems("10.0.0.0/8", "fd00:32::/48") == []
    sh(third_party("ip6", "prerouting", "fib saddr . iif oif missing drop"))
    sh("nft delete table ip6 weave; echo 1 > /proc/sys/net/ipv6/conf/weave/disable_ipv6")
    assert [each.name for each in problems("::/0")] == ["forward policy", "IPv6"]


def test_network_manager_is_looked_for_on_the_host(tmp_path: Path) -> None:
    def said(bridge: str = "weave") -> list[str]:
        checks = examine_managers(HostFiles.of(str(tmp_path), "/proc"), bridge)
        return [each.detail for each in checks]

    may_change = "it runs here and may change the"
    assert said() == []
    (tmp_path / "run" / "NetworkManager").mkdir(parents=True)
    assert said() == [f"{may_change} ports of containers"]
    directory = tmp_path / "etc" / "NetworkManager" / "conf.d"
    directory.mkdir(parents=True)
    (directory.parent / "NetworkManager.conf").write_text(
        "# vethwe*\n[keyfile]\nunmanaged-devices=*\n"
    )
    assert said() == ["it leaves our links alone"]
    (directory.parent / "NetworkManager.conf").write_text("not a setting")
    (directory / "70-weft.conf").write_bytes(
        (DROP_INS / "70-weft-networkmanager.conf").read_bytes()
    )
    assert said() == ["it leaves our links alone"]
    assert said("wb7") == [f"{may_change} bridge"]
    (directory / "80.conf").write_text(
        "[keyfile]\nunmanaged-devices=type:gsm;interface-name:=wb7\n"
    )
    assert said("wb7") == ["it leaves our links alone"]


def test_systemd_networkd(tmp_path: Path) -> None:
    """It takes the first file that fits a link."""
    directory = tmp_path / "usr" / "lib" / "systemd" / "network"

    def said() -> list[str]:
        checks = examine_managers(HostFiles.of(str(tmp_path), "/proc"), "weave")
        return [each.detail for each in checks if each.state != OK]

    def write(name: str, text: str, where: Path = directory) -> None:
        where.mkdir(parents=True, exist_ok=True)
        (where / name).write_text(text)

    write("90-all.network", "[Match]\nName=*\n[Network]\nDHCP=yes\n")
    assert said() == []  # it does not run
    write("state", "", tmp_path / "run" / "systemd" / "netif")
    assert "90-all.network it manages the ports of containers" in said()[0]
    # these are about others
    write("10-card.network", "[Match]\nMACAddress=02:00:00:00:00:01\n")
    write("11-cards.network", "# ours not\n[Match]\nName=!veth* weave\nType=ether\n")
    write("12-empty.network", "")
    write("13-bridge.network", "[Match]\nKind=bridge\nName=we*\n[Link]\nUnmanaged=no\n")
    (directory / "14-gone.network").symlink_to("nowhere")
    assert "90-all.network it manages the ports" in said()[0]
    write("90-all.network", "", tmp_path / "etc" / "systemd" / "network")
    assert "13-bridge.network it manages the bridge" in said()[0]
    ours = ROOT / "deploy" / "systemd" / "70-weft.network"
    write("05-weft.network", ours.read_text(), tmp_path / "etc" / "systemd" / "network")
    assert said() == []


STRICT = (
    "nft add table inet x; nft add chain inet x f"
    " '{ type filter hook forward priority 0; policy drop; }'"
)
ROUTE = (
    "ip link add va type veth peer name vb; ip link set va up; ip link set vb up;"
    "ip route add 10.40.0.0/16 dev va"
)
UPLINK = (
    "ip link add eth.0 type veth peer name e1; ip link set eth.0 up; ip link set e1 up;"
    "ip route add default dev eth.0"
)
NO_TAP = "ip link del vethwe-bridge"
#: The checks of settings that a node corrects, so that they count only while a node runs.
MAINTAINED = {
    *("bridge", "spanning tree", "snooping", "accept_ra", "neighbours", "hairpin", "router's port")
}
BROKEN = [
    ("echo 0 > /proc/sys/net/ipv4/ip_forward", "ip_forward", "fail"),
    ("echo 0 > /proc/sys/net/ipv4/conf/weave/forwarding", "ip_forward", "fail"),
    (f"{UPLINK}; echo 0 > /proc/sys/net/ipv4/conf/eth.0/forwarding", "ip_forward", "fail"),
    ("ip link set weave down", "bridge", "fail"),
    ("ip link set weave type bridge stp_state 1", "spanning tree", "warn"),
    ("ip link set weave type bridge mcast_snooping 1", "snooping", "warn"),
    ("echo 1 > /proc/sys/net/ipv6/conf/weave/accept_ra", "accept_ra", "fail"),
    ("ip link add mv.0 link weave type macvlan", "accept_ra", "fail"),
    (
        "ip link add eth1 type veth peer name e1; ip link set eth1 master weave",
        "joined LANs",
        "warn",
    ),
    ("echo 9 > /proc/sys/net/ipv4/neigh/weave/base_reachable_time_ms", "neighbours", "warn"),
    ("bridge link set dev vethwe-bridge hairpin on", "hairpin", "fail"),
    ("bridge link set dev vethwe-bridge bcast_flood off", "router's port", "fail"),
    ("bridge link set dev vethwe-bridge isolated on", "router's port", "fail"),
    ("iptables-nft -P FORWARD DROP", "forward policy", "fail"),
    ("iptables-legacy -P FORWARD DROP", "forward policy", "fail"),
    ("iptables-legacy -t raw -A PREROUTING -s 10.0.0.0/8 -j DROP", "forward policy", "fail"),
    ("iptables-nft -t mangle -A FORWARD -d 10.32.0.7 -j DROP", "forward policy", "warn"),
    (STRICT, "forward policy", "fail"),
    ("iptables-legacy -L; iptables-nft -N x", "iptables", "warn"),
    (ROUTE, "overlap", "fail"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("damage", "name", "state"), BROKEN)
@in_new_netns
def test_what_is_broken_is_found(damage: str, name: str, state: str) -> None:
    sh(WELL)
    install()
    sh(damage)
    if name in MAINTAINED or "policy drop" in damage or "-P FORWARD" in damage:
        assert found() == {}
        assert found(node={}) == {name: state}
    else:
        assert found() == {name: state}


@pytest.mark.slow
@in_new_netns
def test_a_running_node_has_the_word_on_what_it_checks_itself() -> None:
    sh(f"{WELL}; {ROUTE}; echo 0 > /proc/sys/net/ipv4/ip_forward")
    assert found(is_range_in_use=True) == {"ip_forward": "fail", "overlap": "fail"}
    assert "--ipalloc-range" not in str(examined(is_range_in_use=True))
    assert faults() == []
    off = NodeWarning(WarningCode.FORWARDING_DISABLED, "it is off", "turn it on")
    report = {"WarningDetails": [to_builtins(off)]}
    options = DoctorOptions("weave", RANGE, node=report)
    checks = [each for each in doctor.examine(options) if each.name == "ip_forward"]
    assert checks == [Check("ip_forward", "fail", off.text, off.remedy, off.code)]


@pytest.mark.slow
@in_new_netns
def test_joined_bridges() -> None:
    sh(WELL)
    install()
    sh("ip link add lan type bridge; ip link set lan up; ip link set vethwe-bridge down")
    join_bridges("weave", "lan")
    assert found() == {}
    sh("bridge link set dev vethwebllan state 1")
    assert found() == {"joined LANs": "warn"}
    # the running node knows more
    remedy = "run 'ip link delete vethwebllan'"
    loop = NodeWarning(WarningCode.LAN_LOOP, "bridge lan is not joined", remedy, "vethwebllan")
    (check,) = faults(loop, NodeWarning(WarningCode.NO_PASSWORD, "no password", "give one"))
    assert (check.name, check.state, check.remedy) == ("joined LANs", "fail", remedy)
    sh("bridge link set dev vethwebllan state 3; nft delete table bridge weave")
    assert found(node={}) == {"advertisements": "fail"}
    sh("echo 0 > /proc/sys/net/ipv6/conf/lan/accept_ra")
    assert found(node={}) == {}


@in_new_netns
def test_devices_of_weave_net() -> None:
    os.unshare(os.CLONE_NEWNS)
    sh(f"mount --make-rprivate /; mount -t sysfs sysfs /sys; {WELL}")
    install()
    assert found() == {}
    sh(f"{NO_TAP}; ip link add vethwe-bridge type veth peer vethwe-pcap")
    assert found() == {"predecessor": "warn"}
    assert found(launch=LaunchOptions(capture="packet")) == {}
    assert faults() == []
    sh("ip link add datapath type veth peer x")
    assert found() == {"predecessor": "fail"}


@in_new_netns
def test_bridge_netfilter() -> None:
    sh(WELL)
    install()
    sh("ip link set weave type bridge nf_call_iptables 0")
    sh("echo 0 > /proc/sys/net/bridge/bridge-nf-call-iptables")
    assert found(node={}) == {"bridge-nf": "fail"}
    sh("echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables")
    assert found(node={}) == {}


@pytest.mark.slow
@in_new_netns
def test_on_the_command_line() -> None:
    sh("ip link add va type veth peer name weave")
    done = weft("doctor", "--json")
    assert done.returncode == 1
    checks = json.loads(done.stdout)
    (bridge,) = (check for check in checks if check["Name"] == "bridge")
    assert (bridge["State"], bridge["Detail"]) == ("fail", "weave is a veth")
    done = weft("doctor", "--ipalloc-range", "10.32.0.1/12")
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.startswith("weft: --ipalloc-range: 10.32.0.1/12 has host bits set; ")


@in_new_netns
def test_an_overlap_that_is_allowed() -> None:
    sh(WELL + ";ip link add va type veth peer name vb; ip link set vb up;")
    sh("ip addr add 10.40.0.1/16 dev va; ip link set va up")
    install()
    assert found() == {"overlap": "fail"}
    assert found("10.40.0.0/16") == {}


@pytest.mark.slow
@in_new_netns
def test_a_gateway_of_the_nodes_own_is_no_overlap() -> None:
    sh(WELL + "; ip link add storage type bridge; ip link set storage up")
    install()
    add_gateway("storage", IPv4Interface("10.41.0.1/16"))
    assert found() == {}
    # the node has opened the chain for its own bridge only, so far
    sh("iptables-nft -P FORWARD DROP")
    install()
    assert found(node={}) == {"forward policy": "fail"}
    install(HostRules(bridge="storage"))
    assert found(node={}) == {}
    sh("ip addr add 10.42.0.1/16 dev storage")
    assert found() == {"overlap": "fail"}


def test_options() -> None:
    with pytest.raises(ConfigError, match="--allow-overlap"):
        parse_allowed(["x"])


# ---- clean-up ----


@pytest.mark.slow
@in_new_netns
def test_clean_leaves_nothing_of_ours_and_all_of_the_others() -> None:
    sh(
        "nft add table ip other; nft add chain ip other c"
        " '{ type filter hook forward priority 5; policy drop; }'; nft add rule ip other c accept;"
        "iptables-nft -P FORWARD DROP; iptables-legacy -P FORWARD DROP;"
        "iptables-nft -A FORWARD -s 192.0.2.1 -j ACCEPT; ip link add br0 type bridge;"
        "ip link add foreign type veth peer name foreign1; ip link set foreign master br0"
    )
    rules, legacy, links = ruleset(), sh("iptables-legacy -S"), names()
    sh(
        f"{WELL}; ip link add vethwepl1 type veth peer name c1; ip link set vethwepl1 master weave;"
        "ip link del vethwe-bridge; ip tuntap add vethwe-bridge mode tap;"
        "ip link set vethwe-bridge master weave;"
        "ip link add vethwedu type veth peer name vethwedu1;"
        "ip link add vethweblbr0 type veth peer name vethwebgbr0;"
        "ip link set vethweblbr0 master weave; ip link set vethwebgbr0 master br0;"
        # one whose bridge of ours is gone already
        "ip link add vethweblbr1 type veth peer name vethwebgbr1;"
        "ip link set vethwebgbr1 master br0"
    )
    install()
    sh("nft add table inet weave_npc")
    removed = reset.clean("weave")
    assert (ruleset(), sh("iptables-legacy -S"), names()) == (rules, legacy, links)
    assert "link weave" in removed
    assert "table ip weave" in removed
    assert reset.clean("weave") == []


@in_new_netns
def test_clean_leaves_another_bridge_alone() -> None:
    sh(WELL)
    install()
    sh(
        "ip link add other type bridge; ip link add vethwepl9 type veth peer name c9;"
        "ip link set vethwepl9 master other"
    )
    install(HostRules(bridge="other"))
    reset.clean("other")
    assert {"weave", "vethwe-bridge"} <= names()
    assert not {"other", "vethwepl9", "c9"} & names()
    assert "table ip weave " in ruleset()
    assert "weave-other" not in ruleset()


@in_new_netns
def test_clean_refuses_what_is_no_bridge() -> None:
    sh("ip link add weave type veth peer name x; nft add table ip weave")
    with pytest.raises(NetlinkError, match="it is not a bridge; it is left alone"):
        reset.clean("weave")
    assert "weave" in names()
    assert ruleset() == ""


def names() -> set[str]:
    return {line.split(":")[1].strip().partition("@")[0] for line in sh("ip -o link").splitlines()}


def test_the_remedies_for_network_managers_need_no_file_of_ours(tmp_path: Path) -> None:
    """An installation by pip has no deploy/, and a pod's files are not on the host."""
    for name, text in {
        "run/NetworkManager/pid": "",
        "run/systemd/netif/state": "",
        "etc/systemd/network/90-all.network": "[Match]\nName=*\n",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    files = HostFiles.of(str(tmp_path), "/proc")
    places = ("etc/NetworkManager/conf.d/70-weft.conf", "etc/systemd/network/70-weft.network")
    for check, place in zip(examine_managers(files, "wb7"), places, strict=True):
        (tmp_path / place).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / place).write_text("\n".join(check.remedy.split("'")[1::2]))
    assert [check.state for check in examine_managers(files, "wb7")] == [OK, OK]


def faults(*warnings):
    """Return the checks that do not pass while the running node has these warnings."""
    report = {"WarningDetails": to_builtins(list(warnings))}
    return examined(node=report, is_range_in_use=True)


def test_every_fault_of_the_node_is_shown():
    codes = [code for code in WarningCode if code.severity is not Severity.INFO]
    given = [NodeWarning(code, text) for code in codes for text in ("one", "another")]
    shown = [(each.code, each.detail) for each in reported.with_warnings([], given)]
    assert shown == [(each.code, each.text) for each in given]
