"""Tests of expose, hide, restarts and repairs on a real bridge, with the records kept in memory."""

from __future__ import annotations

import errno
import re
import socket
import subprocess
from ipaddress import IPv4Interface, IPv4Network
from tempfile import TemporaryDirectory
from typing import Any

import anyio
import anyio.to_thread
import pytest

from tests.containers.fake_addresses import FakeAddresses
from tests.host.exposing import BRIDGE, DEFAULT, Elsewhere, filter_problems, running
from tests.host.netns_host import in_netns, rule_comments, sh
from tests.host.netns_host import ruleset as text
from tests.native.namespace import in_new_netns
from tests.waiting import until
from weftnet.api.http_addr import loopback_ports
from weftnet.base.errors import ConfigError, NetlinkError, NftError, RequestCancelledError
from weftnet.base.reconciler import failing_tasks
from weftnet.host import bridge as bridges
from weftnet.host.address_spec import Access, FixedAddress, FromSubnet, parse_spec, parse_specs
from weftnet.host.firewall.ports import Port
from weftnet.host.firewall.ruleset import Exposed, HostRules
from weftnet.host.firewall.third_party import Backend
from weftnet.host.joined_bridges import join_bridges
from weftnet.host.service import HostService, HostSettings
from weftnet.ipam.idents import EXPOSE_IDENT
from weftnet.linux.errors import lacks_resources
from weftnet.state.store import StateStore


def on_bridge() -> list[str]:
    lines = sh("ip -o -4 addr show dev weave 2>/dev/null || true").splitlines()
    return [line.split()[3] for line in lines]


def nat() -> list[str]:
    comments = [
        *rule_comments("ip", "weave", "postrouting"),
        *rule_comments("ip", "weave", "forward"),
    ]
    return [each for each in comments if each.startswith(("masq", "multi", "exposed"))]


SUBNET_RULES = [
    "multicast from 10.32.0.0/12",
    "masquerade to 10.32.0.0/12",
    "masquerade from 10.32.0.0/12",
    "exposed 10.32.0.0/12",
]


@in_netns
async def test_expose_and_hide() -> None:
    sh(BRIDGE)
    addresses = FakeAddresses()
    async with running(addresses) as host:
        clean = text()
        assert await host.addresses.expose(DEFAULT) == [IPv4Interface("10.32.0.1/12")]
        assert on_bridge() == ["10.32.0.1/12"]
        assert nat() == SUBNET_RULES
        after = text()
        assert await host.addresses.expose(DEFAULT) == [IPv4Interface("10.32.0.1/12")]
        assert text() == after
        assert await host.addresses.hide(DEFAULT) == [IPv4Interface("10.32.0.1/12")]
        assert (on_bridge(), text()) == ([], clean)
        assert addresses.held[EXPOSE_IDENT] == []
        assert await host.addresses.hide(DEFAULT) == []


@pytest.mark.slow
@in_netns
async def test_nested_subnets_share_an_address() -> None:
    """As long as it is exposed in one of them, it is nobody else's."""
    sh(BRIDGE)
    addresses = FakeAddresses(default="10.32.0.0/16")
    async with running(addresses) as host:
        inner = [FromSubnet(IPv4Network("10.32.7.0/24"))]
        assert [str(each) for each in await host.addresses.expose(inner)] == ["10.32.7.1/24"]
        await host.addresses.add("weave", IPv4Interface("10.32.7.1/16"), Access.MASQUERADED)
        await host.addresses.hide_address(IPv4Interface("10.32.7.1/16"))
        assert on_bridge() == ["10.32.7.1/24"]
        assert addresses.held == {"weave:expose": [IPv4Interface("10.32.7.1/24")]}
        await host.addresses.hide(inner)
        assert (on_bridge(), addresses.held) == ([], {"weave:expose": []})


class _Hiding(FakeAddresses):
    """Somebody hides what has just been allocated."""

    host: HostService | None = None

    async def allocate(self, ident: str, *rest: Any, **more: Any) -> IPv4Interface:
        found = await super().allocate(ident, *rest, **more)
        if self.host is not None:
            await self.host.addresses.hide(DEFAULT)
        return found


@in_netns
async def test_hidden_while_it_is_being_exposed() -> None:
    """The address may be another's by then: it must not get on the bridge any more."""
    sh(BRIDGE)
    addresses = _Hiding()
    async with running(addresses) as host:
        addresses.host = host
        with pytest.raises(RequestCancelledError, match="hidden while it was being exposed"):
            await host.addresses.expose(DEFAULT)
        assert (on_bridge(), nat(), host.exposed) == ([], [], [])
        addresses.host = None
        assert [str(each) for each in await host.addresses.expose(DEFAULT)] == ["10.32.0.1/12"]
        assert on_bridge() == ["10.32.0.1/12"]


@pytest.mark.slow
@in_netns
async def test_an_address_that_a_peer_has_reallocated_is_replaced() -> None:
    sh(BRIDGE)
    addresses = Elsewhere()
    async with running(addresses) as host:
        await host.addresses.expose(DEFAULT, Access.ROUTED)
        addresses.is_lost = True
        await until(lambda: on_bridge() == ["10.32.0.2/12"], "another address")
        await until(lambda: len(host.exposed) == 1, "exposed")
        assert host.exposed == [Exposed(IPv4Interface("10.32.0.2/12"), masquerade=False)]
        assert addresses.held[EXPOSE_IDENT] == [IPv4Interface("10.32.0.2/12")]


@in_netns
async def test_expose_never_returns_a_reallocated_address() -> None:
    sh(BRIDGE)
    addresses = Elsewhere()
    async with running(addresses) as host:
        await host.addresses.expose(DEFAULT)
        addresses.is_lost = True
        assert await host.addresses.expose(DEFAULT) == [IPv4Interface("10.32.0.2/12")]
        assert on_bridge() == ["10.32.0.2/12"]


@pytest.mark.slow
@in_netns
async def test_an_address_of_a_former_range_goes_with_the_last_container() -> None:
    sh(f"{BRIDGE}; ip addr add 10.3.0.1/16 dev weave")
    async with running(FakeAddresses()) as host:
        await host.addresses.expose([*DEFAULT, parse_spec("10.2.0.1/16")])
        found = await anyio.to_thread.run_sync(bridges.read, "weave")
        if found is None or not found.of_range:
            pytest.skip("this kernel does not remember who gave an address")
    own = ["10.3.0.1/16", "10.2.0.1/16"]  # nobody allocated these
    async with running(FakeAddresses("10.64.0.0/12")) as host:
        await until(lambda: len(host.exposed) == 3, "restored")
        await host.addresses.expose(DEFAULT)
        old = Port("02:00:00:00:00:01", (IPv4Interface("10.32.0.7/12"),))
        host.set_ports({"vethwepl0000001": old})
        await until(lambda: bool(_outdated(host)), "the warning")
        assert "'weft hide 10.32.0.1/12'" in _outdated(host)[0]
        host.set_ports({})
        await until(lambda: set(on_bridge()) == {*own, "10.64.0.1/12"}, "taken off")
        assert _outdated(host) == []


@in_netns
async def test_an_unknown_address_is_reported_until_exposed_or_hidden() -> None:
    one, other = IPv4Interface("10.3.0.1/16"), IPv4Interface("10.4.0.1/16")
    sh(f"{BRIDGE}; ip addr add {one} dev weave; ip addr add {other} dev weave")
    host = HostService(HostSettings(), FakeAddresses(), [one, other])
    async with anyio.create_task_group() as tasks:
        await tasks.start(host.run)
        await until(lambda: len(host.exposed) == 2, "restored")
        found = [
            each for each in map(str, host.view().warnings) if "no request accounts for" in each
        ]
        assert len(found) == 2
        assert f"'weft hide {one}'" in found[0]
        assert f"'weft hide {other}'" in found[1]
        await host.addresses.expose([FixedAddress(one)])
        await host.addresses.hide([FixedAddress(other)])
        assert "no request accounts for" not in " ".join(map(str, host.view().warnings))
        tasks.cancel_scope.cancel()


def _outdated(host: HostService) -> list[str]:
    return [each for each in map(str, host.view().warnings) if "had before" in each]


@pytest.mark.slow
@in_netns
async def test_several_subnets() -> None:
    sh(BRIDGE)
    async with running(FakeAddresses(default="10.32.0.0/16")) as host:
        specs = parse_specs(["net:10.33.1.0/24", "10.2.1.7/24", "ip:10.2.1.8/24", "net:default"])
        assert [str(each) for each in await host.addresses.expose(specs)] == [
            "10.33.1.1/24",
            "10.2.1.7/24",
            "10.2.1.8/24",
            "10.32.0.1/16",
        ]
        with pytest.raises(ConfigError, match="remove that one first"):
            await host.addresses.expose([parse_spec("10.2.1.7/25")])
        # the first address of a subnet goes, the other stays
        await host.addresses.hide([parse_spec("10.2.1.7/24")])
        assert set(on_bridge()) == {"10.33.1.1/24", "10.2.1.8/24", "10.32.0.1/16"}
        assert "masquerade to 10.2.1.0/24" in nat()
        await host.addresses.hide([parse_spec("10.2.1.8/24")])
        assert not [each for each in nat() if "10.2.1" in each]
        await host.addresses.hide([parse_spec("net:10.33.1.0/24")])
        assert nat() == [each.replace("/12", "/16") for each in SUBNET_RULES]


@pytest.mark.slow
@in_netns
async def test_without_masquerade_survives_a_restart() -> None:
    sh(BRIDGE)
    addresses = FakeAddresses()
    async with running(addresses) as host:
        await host.addresses.expose(DEFAULT, Access.ROUTED)
        assert nat() == ["exposed 10.32.0.0/12"]
        before = text()
    for _ in range(2):
        async with running(addresses) as host:
            await until(lambda: nat() == ["exposed 10.32.0.0/12"], "the same again")
            assert [each.masquerade for each in host.exposed] == [False]
        assert text() == before
    async with running(addresses) as host:
        await host.addresses.expose(DEFAULT)
        assert nat() == SUBNET_RULES


@pytest.mark.slow
@in_netns
async def test_a_restart_keeps_every_rule_all_the_time() -> None:
    sh(BRIDGE)
    addresses = FakeAddresses()
    ports = {"vethwepl1": Port(addresses=(IPv4Interface("10.40.0.7/12"),))}
    async with running(addresses, fixed=HostRules(no_masq_local=True)) as host:
        await host.addresses.expose(DEFAULT)
        await host.apply_ports(ports)
        before = text()
        assert "elements = { 10.40.0.7 }" in before
    host = HostService(HostSettings(HostRules(no_masq_local=True)), addresses)
    host.set_stored_ports(ports)
    async with anyio.create_task_group() as tasks:
        await tasks.start(host.run)
        tasks.cancel_scope.cancel()
        assert text() == before
        assert host.view().counters["failures"] == 0


@in_netns
async def test_records_without_an_address_and_addresses_without_a_record() -> None:
    sh(f"{BRIDGE}; ip addr add 10.40.0.9/12 dev weave; ip addr add 10.3.0.1/16 dev weave")
    addresses = FakeAddresses()
    await addresses.allocate(EXPOSE_IDENT)
    async with running(addresses) as host:
        await until(lambda: len(host.exposed) == 3, "restored")
        assert set(on_bridge()) == {"10.40.0.9/12", "10.3.0.1/16", "10.32.0.1/12"}
        assert {str(each) for each in addresses.held[EXPOSE_IDENT]} == set(on_bridge())


@in_netns
async def test_an_address_of_somebody_else_leaves_the_bridge() -> None:
    sh(f"{BRIDGE}; ip addr add 10.32.0.1/12 dev weave")
    addresses = FakeAddresses()
    await addresses.allocate("0123456789abcdef")
    async with running(addresses) as host:
        await until(lambda: not on_bridge(), "taken off")
        await until(lambda: nat() == [], "no rules of it")
        assert host.exposed == []


@pytest.mark.slow
@in_netns
async def test_a_bridge_that_comes_late_or_again() -> None:
    addresses = FakeAddresses()
    await addresses.allocate(EXPOSE_IDENT)
    async with running(addresses) as host:
        with pytest.raises(NetlinkError, match="no such bridge"):
            await host.addresses.expose([parse_spec("10.2.0.1/16")])
        assert [str(each) for each in addresses.held[EXPOSE_IDENT]] == ["10.32.0.1/12"]
        for number in range(2):
            sh(BRIDGE)
            await until(lambda: on_bridge() == ["10.32.0.1/12"], f"put back {number}")
            await until(lambda: nat() == SUBNET_RULES, "rules")
            sh("ip link delete weave")


@pytest.mark.slow
@in_netns
async def test_an_address_that_somebody_flushed_is_put_back() -> None:
    sh(BRIDGE)
    async with running(FakeAddresses()) as host:
        both = [*DEFAULT, parse_spec("10.2.0.1/16")]
        await host.addresses.expose(both)
        for flush in ("ip addr flush dev weave", "ip addr del 10.32.0.1/12 dev weave"):
            sh(flush)
            await until(lambda: sorted(on_bridge()) == ["10.2.0.1/16", "10.32.0.1/12"], flush)
        await host.addresses.hide(both)
        sh("ip addr add 192.0.2.9/24 dev weave")  # triggers a check
        await anyio.sleep(1)
        assert on_bridge() == ["192.0.2.9/24"]


@in_netns
async def test_allocation_off() -> None:
    sh(BRIDGE)
    async with running() as host:
        with pytest.raises(ConfigError, match="must be enabled to use 'net:'"):
            await host.addresses.expose(DEFAULT)
        with pytest.raises(ConfigError, match="must be enabled to use 'net:'"):
            await host.addresses.hide(DEFAULT)
        assert await host.addresses.expose([parse_spec("10.2.0.1/16")]) == [
            IPv4Interface("10.2.0.1/16")
        ]
        assert await host.addresses.hide([parse_spec("10.2.0.1/16")]) == [
            IPv4Interface("10.2.0.1/16")
        ]


@in_netns
async def test_settings_of_the_bridge() -> None:
    sh(f"{BRIDGE}; ip link set weave type bridge stp_state 1")
    sh("echo 0 > /proc/sys/net/bridge/bridge-nf-call-iptables")
    async with running() as host:
        await until(lambda: host.bridge_changes == 2, "both set")
        assert "stp_state 0" in (found := sh("ip -d link show weave"))
        assert "nf_call_iptables 1" in found
        assert not bridges.global_nf_call()


@in_new_netns
def test_a_global_setting_is_left_alone() -> None:
    sh("echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables")
    sh(BRIDGE)
    state = bridges.read("weave")
    assert state is not None
    assert bridges.repair("weave", state) == []
    assert "nf_call_iptables 0" in sh("ip -d link show weave")


@in_netns
async def test_ports_reach_the_rules() -> None:
    async with running() as host:
        ports = [Port(addresses=(IPv4Interface(f"10.{n}.0.1/24"),)) for n in (1, 2)]
        host.set_ports({"vethwepl1": ports[0], "vethwepl2": ports[1]})
        await until(lambda: "multicast of other subnets" in text(), "isolation")
        assert "no masquerade" not in text()
        host.set_ports({})
        await until(lambda: "multicast of other subnets" not in text(), "no isolation")


@in_netns
async def test_missing_nft_gives_a_warning() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", "/nonexistent")
        async with running() as host:
            assert any("packet filter" in each for each in map(str, host.view().warnings))


@pytest.mark.slow
@in_netns
async def test_a_start_that_cannot_run_nft_keeps_the_rules() -> None:
    def no_process(*_: object, **__: object) -> None:
        raise BlockingIOError(errno.EAGAIN, "Resource temporarily unavailable")

    sh(BRIDGE)
    addresses = FakeAddresses()
    with (
        TemporaryDirectory() as directory,
        StateStore.open(f"{directory}/weft-") as state,
        pytest.MonkeyPatch.context() as patch,
    ):
        async with running(addresses, state) as host:
            await host.addresses.expose(DEFAULT, Access.ROUTED)
        before = text()
        patch.setattr(subprocess, "Popen", no_process)
        async with running(addresses, state) as host:
            assert "no further process or thread" in str(filter_problems(host)[0])
            with pytest.raises(NftError) as caught:
                await host.require_rules()
            assert lacks_resources(caught.value)
            patch.undo()
            assert text() == before
            await until(lambda: not filter_problems(host), "the rules are applied")
            assert text() == before


@pytest.mark.slow
@in_netns
async def test_a_setting_that_cannot_be_repaired_ends_nothing() -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EIO, "refused")

    sh(BRIDGE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bridges, "repair", fail)
        async with running(FakeAddresses()) as host:
            await host.addresses.expose(DEFAULT)
            await until(lambda: "refused" in failing_tasks().get("configure the bridge", ""))
            sh("ip addr flush dev weave")
            await until(lambda: "10.32.0.1/12" in sh("ip addr show weave"), "the address is back")
            patch.undo()
            await until(lambda: not failing_tasks(), "the warning ends")


@in_netns
async def test_an_exposed_address_is_announced() -> None:
    sh(f"{BRIDGE}; ip link add va type veth peer name vb; ip link set va master weave up")
    sh("ip link set vb up")
    mac = sh("ip -o link show weave").partition("link/ether ")[2][:17]
    own = mac.replace(":", "")
    wanted = bytes.fromhex(f"{'ff' * 6}{own}0806 0001080006040001 {own}0a020001 {'00' * 6}0a020001")
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(0x0806)) as sniffer:
        sniffer.bind(("vb", 0x0806))
        sniffer.setblocking(False)
        async with running() as host:
            await host.addresses.expose([parse_spec("10.2.0.1/16")])
            seen = 0
            with anyio.fail_after(20):
                while seen < 2:  # the port may not forward yet for the first
                    await anyio.wait_readable(sniffer)
                    seen += sniffer.recv(100)[:42] == wanted


# ---- plain ----


def test_specs() -> None:
    assert parse_specs([]) == [FromSubnet(None)]
    assert parse_spec("10.2.1.1/24") == FixedAddress(IPv4Interface("10.2.1.1/24"))
    assert parse_spec("ip:10.2.1.1/24") == FixedAddress(IPv4Interface("10.2.1.1/24"))
    assert parse_spec("net:10.2.1.0/24") == FromSubnet(IPv4Network("10.2.1.0/24"))


@pytest.mark.parametrize(
    "bad",
    [
        "", "net:", "10.2.1.1", "10.2.1.1/", "10.2.1.1/33", "10.2.1.1/0", "fe80::1/64", "a/24",
        "10.2.1.1/255.255.255.0", "10.2.1.1/٢", "net:10.2.1.1/24", "net:10.2.1.0/31",
        "net:10.2.1.1/32", "224.0.0.1/24", "0.0.0.0/8", "127.0.0.1/8", "10.2.1.1/24\n",
    ],
)  # fmt: skip
def test_bad_specs(bad: str) -> None:
    with pytest.raises(ConfigError, match=r"^address: "):
        parse_spec(bad)


def test_too_many_specs() -> None:
    with pytest.raises(ConfigError, match="more than"):
        parse_specs(["net:default"] * 1000)


def test_settings_become_rules() -> None:
    rules = HostSettings(HostRules(bridge="b", no_masq_local=True), backend=Backend.NONE).rules()
    assert (rules.bridge, rules.no_masq_local) == ("b", True)


def test_ports_of_the_api() -> None:
    both = "/run/weave/weave.sock,127.0.0.1:6784,192.0.2.1:80"
    assert loopback_ports(both) == (6784,)
    assert loopback_ports("") == ()


@pytest.mark.slow
@in_netns
async def test_two_bridges_of_one_lan_are_not_both_joined() -> None:
    """Without another host, too, that would be a loop."""
    sh(f"{BRIDGE}; ip link add one type bridge; ip link set one up; ip link add two type bridge")
    sh("ip link set two up; ip link add x1 type veth peer name x2; ip link set x1 master one up")
    sh("ip link set x2 master two up")

    def states() -> list[str]:
        lines = [sh(f"bridge link show dev vethwebl{each}") for each in ("one", "two")]
        return sorted("forwarding" if "forwarding" in line else "listening" for line in lines)

    async with running() as host:
        for lan in ("one", "two"):  # on the event loop, so that the node cannot react yet
            join_bridges("weave", lan, blocked=True)
        assert states() == ["listening", "listening"]
        # when that timer ends, the kernel makes a listening port forward
        timers = re.findall(r"forward_delay_timer +(\S+)", sh("ip -d link show master weave"))
        assert timers == ["0.00", "0.00"]
        await until(lambda: states() == ["forwarding", "listening"], "one is joined")
        await until(lambda: host.view().counters["loops"] == 1, "the other is refused")
        (warning,) = (each for each in map(str, host.view().warnings) if "not joined" in each)
        assert "of this host joins the same LAN" in warning
    # it stays so without a node, and for the next one
    assert states() == ["forwarding", "listening"]
    async with running() as host:
        await until(lambda: host.view().counters["loops"] == 1, "refused again")
        assert states() == ["forwarding", "listening"]
