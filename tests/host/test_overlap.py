"""Tests of the check for address ranges that overlap the host's routes, and of its suggestions."""

from __future__ import annotations

import random
import re
from ipaddress import IPv4Interface, IPv4Network
from pathlib import Path

import anyio
import pytest

from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from weftnet.base.address_plan import parse_plan
from weftnet.base.errors import ConfigError
from weftnet.cli.commands.ranges import resolve_range
from weftnet.host import overlap
from weftnet.host.overlap import HostRoute, OverlapError
from weftnet.host.range_watch import RangeWatch
from weftnet.state.store import StateStore


def routes(*texts: str) -> list[HostRoute]:
    return [HostRoute(IPv4Network(text), "eth0") for text in texts]


RANGE = IPv4Network("10.32.0.0/12")


def test_the_error_names_the_route_and_free_ranges() -> None:
    overlap.check_range(RANGE, routes("10.0.0.0/11", "10.48.0.0/12", "192.168.0.0/16"))
    with pytest.raises(OverlapError) as caught:
        overlap.check_range(RANGE, routes("10.0.0.0/11", "10.40.1.0/24"))
    assert str(caught.value) == (
        "Network 10.32.0.0/12 overlaps with existing route 10.40.1.0/24 on host; give"
        " --ipalloc-range one of those that are free here: 10.48.0.0/12, 172.16.0.0/12,"
        " 10.64.0.0/12; or accept it with --allow-overlap 10.40.1.0/24"
    )


def test_allowed_routes() -> None:
    found = routes("10.40.1.0/24", "10.32.0.0/12")
    allowed = (IPv4Network("10.40.0.0/16"),)
    with pytest.raises(OverlapError, match=re.escape("existing route 10.32.0.0/12")):
        overlap.check_range(RANGE, found, allowed)
    overlap.check_range(RANGE, found, (*allowed, IPv4Network("10.0.0.0/8")))


def test_a_wider_route_conflicts_only_if_the_host_has_an_address_of_the_range() -> None:
    wide = IPv4Network("10.0.0.0/8")
    overlap.check_range(RANGE, [HostRoute(wide, "tun0"), HostRoute(wide, "eth0", wide[1])])
    with pytest.raises(OverlapError, match=re.escape("existing route 10.0.0.0/8")):
        overlap.check_range(RANGE, [HostRoute(wide, "eth0", RANGE[9])])


def test_addresses() -> None:
    overlap.check_address(IPv4Interface("10.2.0.1/8"), routes("10.3.0.0/16"))
    with pytest.raises(OverlapError, match=re.escape("Address 10.3.0.1/24 overlaps with exist")):
        overlap.check_address(IPv4Interface("10.3.0.1/24"), routes("10.3.0.0/16"))


def test_nothing_is_free() -> None:
    everything = routes(str(RANGE), "10.0.0.0/8", "172.0.0.0/8")
    assert overlap.free_ranges(12, everything) == []
    with pytest.raises(OverlapError, match="none is free"):
        overlap.check_range(RANGE, everything)
    assert overlap.free_ranges(4, []) == []


def test_suggestions_are_free() -> None:
    rng = random.Random(3)
    for _ in range(200):
        length = rng.randrange(8, 29)
        taken = [
            HostRoute(IPv4Network((rng.randrange(10 << 24, 11 << 24), bits), strict=False), "")
            for bits in rng.choices(range(10, 25), k=rng.randrange(30))
        ]
        found = overlap.free_ranges(length, taken)
        assert len(found) == len(set(found))
        assert all(each.prefixlen == length for each in found)
        assert not [each for each in found if overlap.find_overlap(each, taken)]
        assert found or length < 12  # 172.16.0.0/12 is always free


@in_new_netns
def test_routes_of_the_host() -> None:
    sh(
        "ip link add weave type bridge; ip link set weave up; ip addr add 10.32.0.1/12 dev weave;"
        "ip link add va type veth peer name vb; ip link set va up; ip link set vb up;"
        "ip addr add 192.0.2.1/24 dev va; ip route add default via 192.0.2.2;"
        "ip route add 10.64.0.0/12 via 192.0.2.2; ip route add blackhole 10.80.0.0/16;"
        "ip route add 10.96.0.0/16 dev vb table 77; ip route add 0.0.0.0/1 dev va;"
        "ip route add 10.97.0.0/16 nexthop via 192.0.2.3 nexthop via 192.0.2.4"
    )
    found = {(str(each.network), each.device) for each in overlap.third_party_routes("weave")}
    assert found == {
        ("192.0.2.0/24", "va"),
        ("10.64.0.0/12", "va"),
        ("10.80.0.0/16", ""),
        ("10.96.0.0/16", "vb"),
        ("10.97.0.0/16", "va"),
    }


@in_new_netns
def test_a_node_checks_the_ranges_of_its_families(tmp_path: Path) -> None:
    def resolve(families: str, *allowed: str, in_pod: bool = False) -> str:
        plan = parse_plan("fd00:32::/56", families)
        return resolve_range(None, "weave", allowed, f"{tmp_path}/", in_pod=in_pod, plan=plan)

    sh("ip link set lo up; ip route add 10.40.0.0/16 dev lo; ip route add fd00:33::/56 dev lo")
    assert resolve("ipv6") == str(RANGE)
    with pytest.raises(OverlapError, match=re.escape("10.40.0.0/16")):
        resolve("both")
    sh("ip route add fd00:32:0:5::/64 dev lo")
    with pytest.raises(OverlapError) as caught:
        resolve("both", "10.0.0.0/8")
    assert str(caught.value) == (
        "Network fd00:32::/56 overlaps with existing route fd00:32:0:5::/64 on host; give"
        " --ipalloc-range6 one of those that are free here: fd00:32:0:100::/56, fd32::/56,"
        " fd00:32:0:200::/56; or accept it with --allow-overlap fd00:32:0:5::/64"
    )
    assert resolve("both", "10.0.0.0/8", "fd00:32:0:5::/64") == resolve("ipv6", in_pod=True)
    sh("sysctl -w net.ipv6.conf.all.disable_ipv6=1")
    with pytest.raises(
        ConfigError, match=r"IPv6 is disabled .* net.ipv6.conf.default.disable_ipv6=0"
    ):
        resolve("ipv6")
    assert resolve("ipv4", "10.0.0.0/8") == resolve("ipv6", in_pod=True)


def store_ring(prefix: str, range_: str) -> None:
    with StateStore.open(prefix) as state:
        state.set_setting("ipam_name", "ce:01:00:00:00:01")
        state.set_setting("ipam_range", range_)
        with state.change() as connection:
            connection.execute("INSERT INTO ipam_ring VALUES (1, 1, 0, 0)")


@in_new_netns
def test_a_node_that_has_served_starts_with_its_range_on_any_host(tmp_path: Path) -> None:
    prefix, plan = f"{tmp_path}/", parse_plan("fd00:32::/56")
    store_ring(prefix, "10.50.0.0/16")
    sh("ip link set lo up; ip route add 10.50.1.0/24 dev lo; ip route add fd00:32::/64 dev lo")
    assert resolve_range(None, "weave", [], prefix, plan=plan) == "10.50.0.0/16"
    sh("sysctl -w net.ipv6.conf.all.disable_ipv6=1")
    assert resolve_range(None, "weave", [], prefix, plan=plan) == "10.50.0.0/16"
    assert resolve_range("10.60.0.0/16", "weave", [], prefix) == "10.60.0.0/16"
    assert resolve_range(None, "weave", [], prefix, in_pod=True) == str(RANGE)


@in_new_netns
def test_a_running_node_warns_of_the_routes_that_matter() -> None:
    def warnings(*allowed: str) -> list[tuple[str, str]]:
        watch = RangeWatch([RANGE], "weave", overlap.parse_allowed(allowed))
        watch.check()
        return [(each.code, each.subject) for each in watch.warnings()]

    sh(
        "ip link add weave type bridge; ip link set weave up; ip addr add 10.32.0.1/12 dev weave;"
        "ip link set lo up; ip tuntap add vpn7 mode tun; ip link set vpn7 up;"
        "ip route add 0.0.0.0/1 dev vpn7; ip route add 128.0.0.0/1 dev vpn7"
    )
    assert warnings() == []
    sh("ip route add 10.0.0.0/8 dev vpn7; ip route add 10.40.1.0/24 dev vpn7")
    assert warnings() == [("range-overlap", "10.40.1.0/24"), ("range-inside-route", "10.0.0.0/8")]
    assert warnings("10.0.0.0/8") == []

    sh("ip route flush dev vpn7; ip route add default dev vpn7 table 52; ip rule add lookup 52")
    watch = RangeWatch([RANGE], "weave", ())
    watch.check()
    (diverted,) = watch.warnings()
    assert "/12: the kernel routes 10.32.0.2 by vpn7 (table 52), not by weave" in diverted.text
    sh(diverted.remedy.split("'")[1])
    assert warnings() == []

    sh("ip rule del priority 1; ip rule del lookup 52; ip route del 10.32.0.0/12 dev weave")
    watch.check()
    (missing,) = watch.warnings()
    assert "no usable route to 10.32.0.2" in missing.text
    sh(missing.remedy.split("'")[-2])
    assert warnings() == []


@in_new_netns
def test_a_subnet_may_lie_in_a_vpns_route_but_not_on_a_link_of_the_host() -> None:
    sh(
        "ip link add va type veth peer name vb; ip link set va up; ip link set vb up;"
        "ip addr add 172.17.0.1/16 dev va; ip route add 10.0.0.0/8 via 172.17.0.2"
    )
    anyio.run(overlap.check_subnet, IPv4Network("10.5.0.0/24"), "weave", ())
    with pytest.raises(OverlapError, match=re.escape("route to 172.17.0.0/16 by va")):
        anyio.run(overlap.check_subnet, IPv4Network("172.17.3.0/24"), "weave", ())
