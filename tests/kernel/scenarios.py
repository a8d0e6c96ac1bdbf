"""The scenarios for Debian's kernel. Each is a function that takes the shared hosts.

The kernel refuses some features, depending on its version; see docs/design/datapath.md. The router
must then work without the feature, lose no frame, and report the refusal in its status.
"""

from __future__ import annotations

import socket
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import anyio

from tests import forged
from tests.busy_router import load_tap_queues
from tests.kernel import esp_end, fast_path, underlays
from tests.kernel.esp import Talk, begin, by_esp, says, unencrypted
from tests.kernel.hosts import Hosts, kernel_before, offloads, status
from tests.kernel.traffic import Datagrams, tcp_arrives
from tests.lab.vlan import add_vlan
from tests.native.fast_path.restricted import load_command
from tests.netns.flow_cache import network
from tests.netns.flow_cache.differential import run_rounds
from tests.netns.flow_cache.pair import open_pair
from tests.netns.flow_cache.streams import drain, transfer
from weftnet.lab.container import Container
from weftnet.lab.host import Host, weft_environment
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError

SCENARIOS: Final[dict[str, Callable[[Hosts], Awaitable[None]]]] = {}

_GROUPS: Final = (8, 32, 64)
#: Print the legacy chains that were opened, and what else drops traffic of the network.
_OPEN_CHAINS: Final = """
import anyio
from weftnet.host.firewall.chain_flows import Overlay
from weftnet.host.firewall.third_party import Backend, open_chains
found = anyio.run(open_chains, Overlay("weave"), Backend.LEGACY)
for text in (*found.chains, *found.refused):
    print(text)
"""
#: Join the bridge ``lan``, and print the VLANs that it lets pass.
_READ_VETH: Final = """
from weftnet.host.joined_bridges import join_bridges
from weftnet.host.lans.bridge_ports import BridgePorts
join_bridges("weave", "lan")
ports = BridgePorts("weave")
ports.refresh(None)
print(*(sorted(port.vlans) for port in ports.ports.values()))
"""


def _scenario(function: Callable[[Hosts], Awaitable[None]]) -> Callable[[Hosts], Awaitable[None]]:
    SCENARIOS[function.__name__] = function
    return function


def _udp_arrives(
    source: Container,
    target: Container,
    count: int,
    groups: Sequence[int] = (64,),
    *,
    gso_batch: bool = False,
) -> None:
    """Send ``count`` datagrams in groups of each size; one of a thousand may be lost."""
    for size in groups:
        datagrams = Datagrams(source, target, 1000)
        while datagrams.sent < count:
            datagrams.send(size, gso_batch=gso_batch)
        lost = datagrams.lost()
        assert lost * 1000 <= datagrams.sent, f"{lost} of {datagrams.sent} lost in groups of {size}"


@_scenario
async def tcp(hosts: Hosts) -> None:
    """Into and out of both kinds of capture."""
    one, other, _ = hosts.containers
    await tcp_arrives(one, other)
    await tcp_arrives(other, one)
    assert "TCP joined" in await offloads(one.host)
    assert "TCP joined" in await offloads(other.host)


@_scenario
async def the_fast_path_is_there(hosts: Hosts) -> None:
    """Check that the kernel accepts the programs, devices and hooks of the fast path."""
    script = "import weftnet.capture.fast_path_check as c; print(c.no_vxlan(6783, 6784), end='')"
    argv = (sys.executable, "-c", script)
    done = await hosts.lab.hosts[0].run(*argv, env=weft_environment(), timeout_s=120.0)
    assert done.stdout == "", done.stdout


@_scenario
async def a_refused_attach_names_what_the_kernel_lacks(hosts: Hosts) -> None:
    """Check the error on this kernel, which has no nftables for IP."""
    guest = hosts.lab.new_guest(hosts.lab.hosts[0], "refused")
    try:
        await guest.attach()
    except CommandError as err:
        refusal = str(err)
    else:
        refusal = "attached"
    assert "CONFIG_NF_TABLES_IPV4" in refusal, refusal
    assert "IPTABLES_BACKEND=none" in refusal, refusal


@_scenario
async def udp_in_groups_into_a_tap(hosts: Hosts) -> None:
    """Check that joined UDP frames reach a TAP, or are written one by one before Linux 6.2."""
    one, other, _ = hosts.containers
    _udp_arrives(other, one, 1000, _GROUPS)
    _udp_arrives(other, one, 300, _GROUPS, gso_batch=True)
    joined = "UDP not joined," if kernel_before(6, 2) else "UDP joined"
    assert joined in await offloads(one.host)


@_scenario
async def udp_in_groups_into_a_packet_socket(hosts: Hosts) -> None:
    """So does a packet socket, but it cannot be asked beforehand."""
    one, other, _ = hosts.containers
    _udp_arrives(one, other, 1000, _GROUPS)
    _udp_arrives(one, other, 300, _GROUPS, gso_batch=True)
    refused = "UDP not joined for IPv4 (the bridge port refuses that)"
    joined = refused if kernel_before(6, 2) else "UDP joined"
    assert joined in await offloads(other.host)


@_scenario
async def udp_at_a_steady_pace(hosts: Hosts) -> None:
    """As a call or ``iperf3 -u`` sends it."""
    one, other, _ = hosts.containers
    for source, target in ((one, other), (other, one)):
        datagrams = Datagrams(source, target, 1200)
        datagrams.stream(per_second=500, count=1000)
        lost = datagrams.lost()
        assert lost * 100 <= datagrams.sent, f"{lost} of {datagrams.sent} to {target.name} lost"


@_scenario
async def encrypted(hosts: Hosts) -> None:
    """Between hosts that do not trust each other's network."""
    one, _, third = hosts.containers
    connections = await status(third.host, "/connections")
    assert "encrypted" in connections, connections
    await tcp_arrives(one, third)
    await tcp_arrives(third, one)
    _udp_arrives(one, third, 300)


@_scenario
async def a_busy_router_opens_its_tap_queues(hosts: Hosts) -> None:
    """Check the programs that divert and steer the frames, with this kernel's verifier."""
    one, _, third = hosts.containers
    paths = third.namespace.net_path, one.namespace.net_path
    load_tap_queues(*third.host.pids("router"), *paths, one.ipv4, timeout_s=300.0)


@_scenario
async def rules_of_the_old_ebtables(hosts: Hosts) -> None:
    """Check rules of ebtables-legacy, which needs a kernel module that newer systems lack."""
    one, other, _ = hosts.containers
    host = one.host

    async def poll() -> list[str]:
        argv = (sys.executable, "-c", _OPEN_CHAINS)
        done = await host.run(*argv, env=weft_environment(), timeout_s=120.0)
        return done.stdout.split("\n")[:-1]

    async def ebtables(*words: str) -> str:
        return (await host.run("ebtables-legacy", *words, timeout_s=60.0)).stdout

    try:
        await ebtables("-P", "FORWARD", "DROP")
        assert await poll() == ["ebtables-legacy FORWARD"]
        await tcp_arrives(one, other)
        deny = ("FORWARD", "-s", "12:34:56:78:9a:bc", "-j", "DROP")
        await ebtables("-A", *deny)
        assert await poll() == ["ebtables-legacy FORWARD"]
        theirs, ours = (await ebtables("-L", "FORWARD")).strip().splitlines()[-2:]
        assert "12:34:56:78:9a:bc" in theirs
        assert "--logical-in weave" in ours
        await ebtables("-D", *deny)
        await ebtables("-P", "FORWARD", "ACCEPT")
        assert await poll() == []
        assert "entries: 0" in await ebtables("-L", "FORWARD")
        await ebtables("-A", "FORWARD", "-i", "vethwe+", "-j", "DROP")
        (named,) = await poll()
        assert "the rule '-i vethwe+ -j DROP' drops traffic between containers" in named
        await host.run(*named.rpartition("run: ")[2].split(), timeout_s=60.0)
        assert await poll() == []
    finally:
        await ebtables("--init-table")


@_scenario
async def a_bridge_that_filters_vlans(hosts: Hosts) -> None:
    """Check that probes for loops have the VLAN tags that the bridge lets pass."""
    host = hosts.containers[0].host

    async def poll() -> str:
        argv = (sys.executable, "-c", _READ_VETH)
        return (await host.run(*argv, env=weft_environment(), timeout_s=120.0)).stdout.strip()

    host.ip("link add lan type bridge vlan_filtering 1 vlan_default_pvid 0", "link set lan up")
    try:
        assert await poll() == "[]"
        for words in ("vid 7 pvid untagged", "vid 10-11"):
            argv = ("bridge", "vlan", "add", "dev", "vethwebglan", *words.split())
            await host.run(*argv, timeout_s=60.0)
        assert await poll() == "[0, 10, 11]"
    finally:
        host.ip("link del vethwebllan", "link del lan")


@_scenario
async def vlan_in_a_container(hosts: Hosts) -> None:
    """Send full packets, which are four bytes too long: a VLAN has the MTU of its link."""
    one, other, _ = hosts.containers
    for number, container in enumerate((one, other), 1):
        add_vlan(container, 7, f"10.7.0.{number}/24")
    await tcp_arrives(one, other, "10.7.0.2")
    await tcp_arrives(other, one, "10.7.0.1")


@_scenario
async def loss_on_the_underlay(hosts: Hosts) -> None:
    """TCP repeats what was lost."""
    one, other, _ = hosts.containers
    port = ("dev", other.host.port, "root", "netem")
    switch = hosts.lab.switch
    await switch.run("tc", "qdisc", "add", *port, "loss", "2%")
    try:
        await tcp_arrives(one, other, length=500_000)
        await tcp_arrives(other, one, length=500_000)
    finally:
        await switch.run("tc", "qdisc", "del", *port)


async def _without_segments(source: Container, target: Container, *, refused: bool) -> None:
    """All arrives though the kernel refuses datagrams in one piece, and status tells of it.

    A refusal is remembered for a while: each scenario sends from another host.
    """
    await tcp_arrives(source, target)
    _udp_arrives(source, target, 300)
    connections = await status(source.host, "/connections")
    assert ("the kernel refuses UDP segments" in connections) == refused, connections
    taken = f"UDP segments to {1 if refused else 2} of 2 peers"
    assert taken in await offloads(source.host)


@_scenario
async def underlay_without_checksum_offload(hosts: Hosts) -> None:
    """Linux takes UDP segments there since 6.11."""
    one, _, third = hosts.containers
    async with underlays.no_checksum_offload(third.host):
        await _without_segments(third, one, refused=kernel_before(6, 11))


@_scenario
async def vpn_as_underlay(hosts: Hosts) -> None:
    """Send traffic between two hosts by a VPN program with a TUN device on each."""
    _, other, third = hosts.containers
    async with underlays.vpn(other.host, third.host):
        await _without_segments(other, third, refused=kernel_before(6, 11))


@_scenario
async def ipsec_as_underlay(hosts: Hosts) -> None:
    """ESP in transport mode."""
    one, other, _ = hosts.containers
    async with underlays.ipsec(one.host, other.host):
        await _without_segments(one, other, refused=True)


@_scenario
async def the_kernel_encrypts(_: Hosts) -> None:
    """VXLAN to an encrypted neighbour goes by ESP, and never unencrypted.

    IPsec is flushed while somebody talks: the router gets the frames from then on.
    """
    async with Lab(2) as lab:
        one, other = lab.hosts
        with one.capture() as capture:
            for flushed in ("policy", "state"):
                ends = (begin(1, one, other), begin(2, other, one))
                for end in ends:
                    await says(end, "carried")
                with Talk(one, other) as talk:
                    capture.clear()
                    talk.until_received("10.9.0.2", 200)
                    assert by_esp(capture.packets()) >= 200
                    await _only_esp_is_accepted(one, other)
                    await one.run("ip", "xfrm", flushed, "flush", timeout_s=60.0)
                    talk.send("10.9.0.2", 200)
                    await says(ends[0], "IPsec was removed")
                    await says(ends[1], "peer receives no VXLAN heartbeats")
                    talk.send("10.9.0.2", 20)
                ours = [each for each in capture.packets() if forged.WORDS not in each.data]
                assert unencrypted(ours) == []
                for end in ends:
                    end.close()


@_scenario
async def esp_is_blocked(_: Hosts) -> None:
    """Echoes watch the kernel's path under ESP too."""
    async with Lab(2) as lab:
        one, other = lab.hosts
        ends = (begin(1, one, other), begin(2, other, one))
        for end in ends:
            await says(end, "carried")
        with Talk(one, other) as talk:
            talk.until_received("10.9.0.2", 20)
            rule = ("INPUT", "-p", "50", "-j", "DROP")
            await one.run("iptables-legacy", "-A", *rule, timeout_s=60.0)
            talk.send("10.9.0.2", 20)
            await says(ends[0], "VXLAN echoes have stopped")
            await one.run("iptables-legacy", "-D", *rule, timeout_s=60.0)
            talk.forget()
            talk.until_received("10.9.0.2", 20)


async def _only_esp_is_accepted(victim: Host, neighbour: Host) -> None:
    """Send unencrypted VXLAN from the neighbour's address to a host that marks all as ESP would."""
    marks = "filter add dev eth0 ingress pref 5 matchall action skbedit mark 0x20000"
    await victim.run("tc", *marks.split(), timeout_s=60.0)
    frame = forged.frame(esp_end.mac(1), "10.9.0.1", source_mac=esp_end.mac(2))
    before = victim.read("/sys/class/net/vethwe-vx6784/statistics/rx_packets")
    packet = forged.underlay_packet(neighbour.address, victim.address, forged.vxlan(1, 2, frame))
    link = bytes.fromhex(victim.read("/sys/class/net/eth0/address").strip().replace(":", ""))
    with victim.capture() as underlay, victim.capture("port0") as port:
        switch = victim._switch
        with switch.call(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW)) as raw:
            for _ in range(50):
                switch.call(lambda: raw.sendto(link * 2 + b"\x08\0" + packet, (victim.port, 0)))
        await anyio.sleep(1.0)
        assert forged.count(underlay) == 50
        assert forged.count(port) == 0
    after = victim.read("/sys/class/net/vethwe-vx6784/statistics/rx_packets")
    assert int(after) - int(before) < 50
    await victim.run("tc", "filter", "del", "dev", "eth0", "ingress", timeout_s=60.0)


@_scenario
async def weave_net_is_taken_over_and_comes_back(hosts: Hosts) -> None:
    """See tests/kernel/take_over.py."""
    argv = (sys.executable, "-m", "tests.kernel.take_over")
    await hosts.lab.new_node("weave").run(*argv, env=weft_environment(), timeout_s=400.0)


@_scenario
async def nodes_without_the_vxlan_module(_: Hosts) -> None:
    """Check the fall-back to the sleeve on a kernel that lacks VXLAN, and its end."""
    await fast_path.without_the_vxlan_module()


@_scenario
async def nodes_whose_ipsec_breaks(_: Hosts) -> None:
    """Check that nothing leaves unencrypted, from the start of the nodes on."""
    print(await fast_path.broken_ipsec(), flush=True)


@_scenario
async def nodes_that_renew_their_esp_keys(_: Hosts) -> None:
    """Check that associations are replaced and removed without a lost frame."""
    print(await fast_path.renewed_keys(), flush=True)


@_scenario
async def esp_follows_the_route(_: Hosts) -> None:
    """Check that a new connection brings new associations, and nothing leaves unencrypted."""
    print(await fast_path.changed_route(), flush=True)


@_scenario
async def programs_load_with_the_capabilities_of_the_unit(hosts: Hosts) -> None:
    """Check with this kernel's verifier, which refuses more than later ones."""
    await hosts.lab.new_node("unit").run(*load_command(), env=weft_environment(), timeout_s=400.0)


@_scenario
async def the_flow_cache_changes_nothing(_: Hosts) -> None:
    """Run the differential test, here with clsact filters on the uplinks and without a JIT."""
    # none over IPv6, which needs a third host: a node takes long to start here
    plans = (network.TCP6_OVER_4, network.LOCAL_UDP, network.SERVICE_UDP, network.MASQUERADED_TCP)
    start = partial(network.launched, "--no-dns", plans=plans)
    async with open_pair(start, is_slow=True) as mapping:
        mapping.warm_up()
        ends = mapping.cached.flows[network.TCP6_OVER_4].ends
        drain(ends)
        transfer(ends, 1_000_000)  # super-frames of the other family than their datagrams
        print(run_rounds(mapping, 6, has_inet=False), flush=True)
