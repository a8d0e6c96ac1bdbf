"""Tests of allocation inside and outside named networks, and of earlier claims."""

from __future__ import annotations

import random
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path

import pytest

from tests.ipam.cluster import InMemoryCluster, InMemoryIpamHost, alone, text_of
from weftnet.contract.networks import NamedNetwork
from weftnet.ipam.address import Cidr, parse_address
from weftnet.ipam.allocator.donations import SILENT_S
from weftnet.ipam.allocator.state import FIXED_MAX, FixedAddresses
from weftnet.ipam.database import IpamStore
from weftnet.ipam.events import SendUnicast
from weftnet.ipam.idents import NETWORK_IDENT
from weftnet.ipam.mapping import host_pool
from weftnet.ipam.options import Mode
from weftnet.ipam.store import Allocation, IpamChange
from weftnet.state.store import StateStore

RANGE, SHOP = "10.32.0.0/12", "10.33.1.0/24"


def primed(count: int, universe: str = RANGE) -> InMemoryCluster:
    cluster = InMemoryCluster(count, universe)
    cluster.hosts[0].ask("prime")
    return cluster


def create(hosts: list[InMemoryIpamHost], subnet: str = SHOP, gateway: str = "") -> None:
    """Have the hosts create a network one by one; it replaces all others."""
    cluster = hosts[0].cluster
    for count, host in enumerate(hosts, 1):
        members = frozenset(each.name for each in hosts[:count])
        address = IPv4Address(gateway) if gateway else None
        network = NamedNetwork("shop", IPv4Network(subnet), address, hosts=members)
        for each in cluster.hosts:
            each.core.set_networks([network])
        host.core.take_share(Cidr.parse(subnet), cluster.now)
        cluster.settle()


def exhaust(host: InMemoryIpamHost, subnet: str | None) -> list[int]:
    """Allocate until a request waits for good; return the last octets."""
    found = []
    while True:
        if not host.allocate("_", subnet):
            host.cluster.pass_time(11)
        if not (text := text_of(host.last())):
            host.core.cancel(host.last(), host.cluster.now)
            return found
        found.append(IPv4Interface(text).packed[3])


def share(host: InMemoryIpamHost, subnet: str = SHOP) -> int:
    return sum(map(host.owns, range(*Cidr.parse(subnet).range)))


def stop_fixed(host: InMemoryIpamHost, address: str) -> None:
    assert host.claim("fixed", address) == "ok"
    host.ask("delete", "fixed")


@pytest.mark.parametrize("old", [None, 0, 1])
def test_other_subnets_get_all_but_the_isolated_one(old: int | None) -> None:
    cluster = primed(2, "10.32.0.0/26")
    one, two = cluster.hosts
    create([two], "10.32.0.32/28", "10.32.0.33")
    if old is not None:  # the requester or the donor knows no networks
        cluster.hosts[old].restart()
        cluster.topology()
    assert sorted(exhaust(one, None)) == [*range(1, 32), *range(48, 63)]
    assert share(one, "10.32.0.32/28") == 0
    assert len(cluster.messages) < 80
    create([one], "10.32.0.32/28", "10.32.0.33")
    assert sorted(exhaust(one, "10.32.0.32/28")) == [*range(34, 47)]
    assert two.claim("router", "10.32.0.33/28") == "ok"


def test_an_open_network_reserves_only_its_gateway() -> None:
    host = alone("10.32.0.0/29")
    subnet = IPv4Network("10.32.0.0/30")
    host.core.set_networks([NamedNetwork("old", subnet, subnet[1], isolated=False)])
    assert exhaust(host, None) == [2, 3, 4, 5, 6]


def test_members_and_foreign_addresses_are_told_apart() -> None:
    (host,) = primed(1).hosts
    host.restart(Allocation(parse_address("10.33.1.9"), 12, "old", False))
    create([host])
    assert host.claim("old", "10.33.1.9/12") == "ok"
    assert host.allocate("old") == "10.33.1.9/12"
    assert host.allocate("old", SHOP) == "10.33.1.36/24"
    for length in (12, 25):
        assert 'belongs to the network "shop"' in host.claim("new", f"10.33.1.8/{length}")
    assert host.allocate("new", "10.33.1.0/28") == "10.33.1.1/28"
    assert host.allocate("new") == "10.32.0.1/12"


@pytest.mark.parametrize("count", [2, 3, 8])
def test_each_host_allocates_alone_and_avoids_popular_addresses(count: int) -> None:
    cluster = primed(count)
    create(cluster.hosts[::-1])
    assert min(map(share, cluster.hosts)) >= 256 // count // 2
    cluster.lose(*range(1, count + 1))
    for host in cluster.hosts:
        for ident in (NETWORK_IDENT, "a", "b"):
            octet = IPv4Interface(host.allocate(ident, SHOP)).packed[3]
            assert octet not in (*range(21), 50, 53, 100, 101, 200, *range(248, 256))


def test_a_share_arrives_when_its_owner_is_back() -> None:
    cluster = primed(2)
    two = cluster.hosts[1]
    cluster.lose(1)
    create([two], gateway="10.33.1.1")
    assert share(two) == 0
    borrowed = two.allocate("a", SHOP)
    cluster.lose()
    cluster.pass_time(11)
    assert share(two) == 256
    assert two.allocate("a", SHOP) == borrowed
    assert not two.core.shares.wanted


def set_hosts(cluster: InMemoryCluster, *hosts: InMemoryIpamHost, **more) -> None:
    """Say which hosts have the network; none ends it."""
    network = NamedNetwork(
        "shop", IPv4Network(SHOP), hosts=frozenset(h.name for h in hosts), **more
    )
    for each in cluster.hosts:
        each.core.set_networks([network] if hosts else [])
    cluster.pass_time(0.1)


@pytest.mark.parametrize(
    ("subnet", "count"), [("10.33.1.0/26", 3), (SHOP, 20), ("10.33.4.0/22", 60)]
)
def test_hosts_that_are_all_alone_allocate_no_address_twice(subnet: str, count: int) -> None:
    cluster = primed(3)
    owner, *others = cluster.hosts
    create([owner], subnet)
    found = [owner.allocate(f"early{n}", subnet) for n in range(count)]
    cluster.lose(1, 2, 3)
    create([owner, *others], subnet)
    found += [host.allocate(f"late{n}", subnet) for host in cluster.hosts for n in range(count)]
    assert len(set(map(IPv4Interface, found))) == 4 * count
    cluster.lose()
    cluster.pass_time(11)
    for host in cluster.hosts:
        assert all(host.owns(one.addr) for _, held in host.owned() for one in held)


def test_connected_borrowers_use_up_a_share_without_a_duplicate() -> None:
    cluster = primed(3)
    cluster.announces_outside = True
    owner, *others = cluster.hosts
    create([owner], "10.33.1.0/26")
    used = [owner.allocate(f"c{n}", "10.33.1.0/26") for n in range(5)]
    cluster.lose(1)
    create(cluster.hosts, "10.33.1.0/26")
    found = [host.allocate(f"c{n}", "10.33.1.0/26") for n in range(31) for host in others]
    found = [*filter(None, found), *used]
    assert len(found) == len(set(found)) > 40


def test_a_peer_that_is_still_in_the_topology_is_not_awaited_for_long() -> None:
    cluster = primed(2)
    one, two = cluster.hosts
    create([one])
    cluster.disconnected = {1}  # without a change of the topology
    create([one, two])
    assert two.allocate("a", SHOP) == ""
    cluster.pass_time(SILENT_S + 0.1)
    assert text_of(two.last()).endswith("/24")
    assert two.allocate("b", SHOP).endswith("/24")
    assert two.claim("fixed", "10.33.1.2/24") == "ok"


def test_a_fixed_address_fails_over_and_its_owner_does_not_take_it_back() -> None:
    cluster = primed(2)
    one, two = cluster.hosts
    create([one])
    stop_fixed(one, "10.33.1.2/24")
    cluster.lose(1)
    create([one, two])
    assert two.claim("dns", "10.33.1.2/24") == "ok"
    one.restart(stale_s=8)
    set_hosts(cluster, one, two)
    assert one.claim("dns", "10.33.1.2/24") == ""
    request = one.last()
    cluster.lose()
    cluster.pass_time(11)
    assert "in use there" in text_of(request)
    assert two.owns(parse_address("10.33.1.2"))


@pytest.mark.parametrize("seed", range(20))
def test_a_networks_life_with_lost_hosts_uses_no_address_twice_and_leaves_no_share(
    seed: int,
) -> None:
    cluster, rng = primed(3), random.Random(seed)
    cluster.announces_outside = True
    before = [share(each, "10.33.0.0/22") for each in cluster.hosts]
    held: dict[InMemoryIpamHost, dict[str, str]] = {}

    def leave(host: InMemoryIpamHost) -> None:
        for ident in held.pop(host, ()):
            host.ask("delete", ident)
        set_hosts(cluster, *held)

    for step in range(40):
        host = rng.choice(cluster.hosts)
        match rng.randrange(8):
            case 0:
                cluster.lose(*rng.sample([1, 2, 3], rng.randrange(3)))
                cluster.gossip()
            case 1:
                leave(host)
            case 2 if held.get(host):
                host.ask("delete", held[host].popitem()[0])
            case _:
                if host not in held:
                    held[host] = {}
                    set_hosts(cluster, *held)
                    host.core.take_share(Cidr.parse(SHOP), cluster.now)
                held[host][f"c{step}"] = host.allocate(f"c{step}", SHOP)
        found = [IPv4Interface(each) for own in held.values() for each in own.values()]
        assert len(set(found)) == len(found)
        cluster.pass_time(rng.choice((0.1, 6)))
    cluster.lose()
    cluster.gossip()
    cluster.pass_time(11)
    for host in cluster.hosts:
        assert all(host.owns(one.addr) for _, own in host.owned() for one in own)
        leave(host)
    assert [share(each, "10.33.0.0/22") for each in cluster.hosts] == before


def test_only_isolated_networks_borrow() -> None:
    cluster = primed(2)
    cluster.lose(1)
    assert cluster.hosts[1].allocate("a", SHOP) == ""


def test_a_share_goes_to_the_remaining_hosts_and_at_last_to_its_first_owner() -> None:
    cluster = primed(3)
    home, two, three = cluster.hosts
    before = [share(each, "10.33.0.0/22") for each in cluster.hosts]
    sizes = []
    for _ in range(3):
        create([two, three])
        assert three.allocate("a", SHOP)
        set_hosts(cluster, two)
        assert share(three)  # until its last address is free
        three.ask("delete", "a")
        assert share(two) == 256
        set_hosts(cluster)
        assert [share(each, "10.33.0.0/22") for each in cluster.hosts] == before
        sizes.append(len(home.durable_ring))
    assert len(set(sizes)) == 1


def test_the_share_that_an_earlier_release_keeps_is_requested() -> None:
    cluster = primed(3)
    _, two, three = cluster.hosts
    create([two, three])
    three.restart()  # it forgets that it has had the network
    cluster.topology()
    set_hosts(
        cluster, two, foreign_ranges=((IPv4Address("10.33.1.128"), IPv4Address("10.33.1.254")),)
    )
    cluster.pass_time(11)
    assert share(two) == 256
    assert not two.core.shares.needs_ticks


@pytest.mark.parametrize(("mode", "expected"), [(Mode.CONSENSUS, True), (Mode.OBSERVER, False)])
def test_a_late_host_takes_a_part_of_the_default_subnet_once(mode: Mode, expected: bool) -> None:
    cluster = InMemoryCluster(2, RANGE)
    one, late = cluster.hosts
    late.restart(mode=mode)
    cluster.lose(2)
    late.core.shares.add_default()
    one.core.seed_ring(cluster.now)
    cluster.lose()
    cluster.gossip()
    cluster.pass_time(1)
    ring = one.durable_ring
    late.core.shares.add_default()
    cluster.pass_time(1)
    assert one.durable_ring == ring
    cluster.lose(1)
    assert bool(late.allocate("a")) == expected


@pytest.mark.parametrize("subnet", [RANGE, SHOP, "10.33.1.0/28"])
def test_a_former_address_skips_the_quarantine_only_for_its_container(subnet: str) -> None:
    host = alone(RANGE, reuse_delay_s=60)
    host.ask("prime")
    if subnet != RANGE:
        create([host], subnet)
    first = [host.allocate(ident, subnet) for ident in "abc"]
    for ident in "cb":
        host.end_container(ident)
    assert host.allocate("pod", subnet) not in first
    assert [host.allocate(f"new-{name}", subnet, name=name) for name in "cb"] == first[:0:-1]


@pytest.mark.parametrize("loss", ["rmpeer", "drain", "restart"])
def test_a_missing_share_is_taken_again(loss: str) -> None:
    cluster = primed(2)
    one, two = cluster.hosts
    if loss == "restart":
        cluster.lose(2)
    create([one, two])
    if loss == "drain":
        two.leave()
        two.ask("resume")
    elif loss == "rmpeer":
        cluster.lose(2)
        one.ask("take_over", "host2")
        assert share(one) == 256
    else:
        two.restart()
        two.core.set_networks(
            filter(None, [one.core.context.subnets.around(Cidr.parse(SHOP).range)])
        )
        two.core.shares.renew()
    cluster.lose()
    cluster.gossip()
    cluster.pass_time(60)
    assert min(map(share, cluster.hosts)) >= 64


def test_hosts_that_began_alone_have_shares_and_name_their_duplicates() -> None:
    cluster = InMemoryCluster(2, RANGE, expected=1)
    cluster.lose(2)
    create(cluster.hosts)
    cluster.pass_time(60)
    for host in cluster.hosts:
        host.containers = {peer.name: "web" for peer in cluster.hosts}
        assert host.allocate("docker:35513b1af79e", SHOP) == "10.33.1.36/24"
    cluster.lose()
    cluster.gossip()
    cluster.pass_time(60)
    assert sum(map(share, cluster.hosts)) == 256
    assert min(map(share, cluster.hosts)) >= 64
    (line,) = (each for host in cluster.hosts for each in host.core.status().conflicts)
    assert line.startswith("10.33.1.36 of web is in use at ")


def test_a_donor_that_learns_of_the_network_late_keeps_none_of_it() -> None:
    cluster, subnet = primed(2), Cidr.parse(SHOP)
    one, two = cluster.hosts
    networks = [NamedNetwork("shop", IPv4Network(SHOP), hosts=frozenset({two.name}))]
    two.core.set_networks(networks)
    two.core.take_share(subnet, cluster.now)
    (request,) = (each for each in two.step() if isinstance(each, SendUnicast))
    one.core.on_unicast(two.name, request.data, cluster.now)
    one.core.set_networks(networks)
    cluster.settle()
    assert share(two) == 256


def test_a_busy_host_leaves_the_others_some_addresses() -> None:
    cluster = primed(4)
    create(cluster.hosts)
    for _ in range(220):
        assert cluster.hosts[0].allocate("_", SHOP)
    assert min(map(share, cluster.hosts)) >= 4
    assert len(exhaust(cluster.hosts[0], SHOP)) == 34


@pytest.mark.slow
def test_the_ring_grows_with_networks_but_not_with_their_churn() -> None:
    cluster, rng = primed(8), random.Random(1)
    for _ in range(40):
        create(rng.sample(cluster.hosts, 2))
    assert len(cluster.hosts[0].durable_ring) <= 8 + 4
    cluster = primed(2)
    for number in range(100):  # more than the burst of requests for other subnets
        create(cluster.hosts, f"10.33.{number * 2}.0/24")
    assert share(cluster.hosts[1], "10.33.198.0/24") == 128
    assert len(cluster.hosts[0].durable_ring) <= 2 + 200


@pytest.mark.parametrize(
    ("ip_range", "pool"), [("10.33.1.64/27", "10.33.1.64/27"), ("10.33.1.8/29", "10.33.1.128/25")]
)
def test_a_host_stays_out_of_a_small_ip_range(ip_range: str, pool: str) -> None:
    assert str(host_pool(IPv4Network(SHOP), IPv4Network(ip_range))) == pool


@pytest.mark.parametrize("user", range(3))
@pytest.mark.parametrize("claimer", range(2))
@pytest.mark.parametrize("octet", [1, 14])
def test_a_fixed_address_is_allocated_last(claimer: int, user: int, octet: int) -> None:
    cluster = primed(3)
    stop_fixed(cluster.hosts[claimer], f"10.33.1.{octet}/28")
    cluster.hosts[claimer].restart()
    cluster.topology()
    cluster.gossip()
    found = exhaust(cluster.hosts[user], "10.33.1.0/28")
    assert (len(found), found[-1]) == (14, octet)


def test_a_fixed_address_is_kept_while_the_subnets_owner_is_down() -> None:
    cluster = primed(2)
    two = cluster.hosts[1]
    stop_fixed(two, "10.33.1.254/24")
    cluster.lose(1)
    assert exhaust(two, SHOP) == []
    assert two.claim("again", "10.33.1.254/24") == "ok"


def test_the_claim_of_a_leased_address_does_not_fix_it() -> None:
    host = alone()
    leased = host.allocate("fixed")
    stop_fixed(host, leased)
    assert host.allocate("next") == leased


def test_fixed_addresses_are_bounded_and_stored(tmp_path: Path) -> None:
    fixed = FixedAddresses(range(FIXED_MAX))
    fixed.add(FIXED_MAX, "new", is_used=lambda addr: addr == 0)
    assert list(fixed.by_age) == [0, *range(2, FIXED_MAX + 1)]
    with StateStore.open(f"{tmp_path}/") as state:
        store = IpamStore(state)
        store.commit(IpamChange(fixed=(7, 5)))
        assert store.load().fixed == (7, 5)
        store.commit(IpamChange(reset=True))
        assert store.load().fixed is None


def test_a_conflict_names_the_holder() -> None:
    one, two = primed(2).hosts
    for each in (one, two):
        each.containers = {one.name: "web"}
    used = one.allocate("docker:35513b1af79e")
    assert one.claim("a", used).endswith("already owned by container web on host1")
    assert two.claim("a", used).endswith("(host1) - it is in use there by container web")
    assert "by the host host1, as the gateway" in one.claim("a", one.allocate(NETWORK_IDENT))


@pytest.mark.parametrize(("bits", "count", "low"), [(29, 1, 5), (29, 2, 5), (28, 2, 13)])
def test_hosts_leave_the_low_addresses_of_a_small_subnet(bits: int, count: int, low: int) -> None:
    hosts, subnet = primed(count).hosts, f"10.33.1.0/{bits}"
    create(hosts, subnet)
    assert all(host.allocate(NETWORK_IDENT, subnet) for host in hosts)
    for octet in range(2, low + 1):
        assert hosts[octet % count].claim(f"c{octet}", f"10.33.1.{octet}/{bits}") == "ok"


@pytest.mark.parametrize("claimant", [0, 1])
@pytest.mark.parametrize("moves", [True, False])
def test_a_claim_waits_for_the_host_that_has_its_address(claimant: int, moves: bool) -> None:
    cluster = primed(2)
    create(cluster.hosts)
    holder, host = cluster.hosts[0], cluster.hosts[claimant]
    own = holder.allocate(NETWORK_IDENT, SHOP)
    assert host.claim("fixed", own) == ""
    claim = host.last()
    cluster.pass_time(2 * SILENT_S)
    assert not claim.is_done
    (addr,) = holder.core.context.contested
    if moves:
        assert holder.allocate(NETWORK_IDENT, SHOP) not in ("", own)
        holder.ask("free", NETWORK_IDENT, addr)
    else:
        holder.core.keep(addr, "the subnet is full", cluster.now)
        cluster.settle()
    assert text_of(claim).startswith("ok" if moves else "ClaimConflictError")
    assert not holder.core.context.contested


def test_a_host_gives_up_a_borrowed_address_too() -> None:
    cluster = primed(3)
    _, holder, host = cluster.hosts
    cluster.announces_outside = True
    cluster.lose(1)
    create([holder, host])
    own = holder.allocate(NETWORK_IDENT, SHOP)
    cluster.pass_time(SILENT_S)
    assert host.claim("fixed", own) == ""
    claim = host.last()
    holder.ask("free", NETWORK_IDENT, *holder.core.context.contested)
    cluster.pass_time(2 * SILENT_S)
    assert text_of(claim) == "ok"


def test_a_fixed_address_moves_at_once_while_its_owner_is_down() -> None:
    cluster = primed(3)
    owner, first, second = cluster.hosts
    cluster.announces_outside = True
    subnet, fixed = "10.32.1.0/24", "10.32.1.10/24"
    assert owner.owns(Cidr.parse(fixed).addr)
    cluster.lose(1)
    create([first, second], subnet)
    first.claim("db", fixed)
    cluster.pass_time(2 * SILENT_S)
    assert text_of(first.last()) == "ok"
    first.ask("delete", "db")
    assert second.claim("db", fixed) == "ok"


def test_a_returning_host_gives_up_an_address_that_was_fixed_meanwhile() -> None:
    cluster = primed(2)
    holder, host = cluster.hosts
    create(cluster.hosts)
    own = holder.allocate(NETWORK_IDENT, SHOP)
    cluster.lose(1)
    assert host.claim("fixed", own) == "ok"
    cluster.lose()
    cluster.pass_time(2 * SILENT_S)
    holder.ask("free", NETWORK_IDENT, *holder.core.context.contested)
    assert host.owns(Cidr.parse(own).addr)
