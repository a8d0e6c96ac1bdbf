"""Tests of podman 5 with the netavark driver weave, on two hosts of a mesh.

Ref: docs/guides/podman.md.
"""

from __future__ import annotations

import json
import shlex
import shutil
import socket
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from select import select

import anyio
import pytest

from tests.cached_stream import CLIENT, SERVER, cached_packets
from tests.docs.pages import Page, Step
from tests.netns.containers.names import FOREIGN, UPSTREAM, start_upstream
from tests.netns.support import http_get
from tests.runtimes.host import RuntimeLabHost, wait_for_cleanup
from tests.runtimes.netavark import CONDA, IMAGE, NEEDS_PODMAN_5, Podman5, quadlet_commands
from tests.tree import ROOT
from tests.waiting import until
from weftnet.lab.lab import Lab
from weftnet.linux.netns import Netns

pytestmark = [*NEEDS_PODMAN_5, pytest.mark.anyio, pytest.mark.xdist_group("netavark")]

GUIDE = Page("guides/podman.md")
#: A server that tells each client its address, on TCP port 80.
MIRROR = """exec nc -ll -p 80 -e sh -c 'netstat -tn | grep -E "ESTAB|CLOSE_WAIT" | tr -d "\\n"'"""
HELLO = "exec nc -ll -p 80 -e echo hello"
Pair = tuple[Podman5, Podman5]


@asynccontextmanager
async def connected_pair(*options: str) -> AsyncIterator[Pair]:
    """Launch two nodes with ``options``, and give each host a podman."""
    with tempfile.TemporaryDirectory(prefix="weft-") as directory:
        async with Lab(2, containers=0) as lab:
            one, two = lab.hosts
            await one.start_weft(*options, peers=[two.address])
            await two.start_weft(*options, peers=[one.address])
            await one.wait_established(1)
            for host in lab.hosts:
                host.sysctl({"net/ipv4/ip_forward": 0})
            first, second = (
                Podman5(RuntimeLabHost(host, Path(directory, host.name))) for host in lab.hosts
            )
            yield first, second
            for each in (first, second):
                wait_for_cleanup(each.node)


@pytest.fixture(scope="module")
async def shared(anyio_backend: object) -> AsyncIterator[Pair]:
    async with connected_pair() as hosts:
        yield hosts


@pytest.fixture
async def pair(shared: Pair) -> AsyncIterator[Pair]:
    """Lend the hosts to a test, and check that nothing of its containers is left."""
    try:
        yield shared
    finally:
        for podman in shared:
            podman.clear()
    for podman in shared:
        await is_clean(podman)


async def is_clean(podman: Podman5) -> None:
    await until(lambda: not any(port.startswith("vethwepl") for port in podman.host.ports()))
    await until(lambda: "chain published" not in podman.shell("nft list table ip weave").stdout)
    assert podman.shell("cat /proc/sys/net/ipv4/conf/weave/route_localnet").stdout == "0\n"
    assert await podman.node.attached() == {}
    assert not any((await podman.host.audit()).values())


def run_in_network(podman: Podman5, container: str, *argv: str) -> None:
    """Run a program of the host in a container's network namespace."""
    pid = podman(f"container inspect --format={{{{.State.Pid}}}} {container}")
    podman.shell(shlex.join(("nsenter", f"--target={pid}", "--net", *argv)), check=False)


async def resolves(podman: Podman5, container: str, name: str, address: str) -> None:
    lookup = f"podman exec {container} nslookup -type=a {name}."
    await until(lambda: f"Address: {address}\n" in podman.shell(lookup, check=False).stdout)


@pytest.mark.daily
async def test_the_guide(pair: Pair) -> None:
    """The first test, so its containers are the first of their hosts."""
    first, second = pair
    hosts = {"host1": first, "host2": second}

    def run(step: Step) -> str:
        # the server of the step before may not listen yet
        script = f"until {step.command}; do sleep 0.2; done" if "--rm" in step.command else None
        return hosts[step.host].shell(script or step.command).stdout

    GUIDE.replay(run)
    assert "weave" in json.loads(first("info --format '{{json .Plugins.Network}}'"))
    assert first.inside("db", "cat /etc/resolv.conf").count("dns.podman") == 1
    first.inside("db", f"ping -c1 -W20 {second.host.address}")  # outbound access
    for section in ("Networks", "Containers and pods"):
        first.shell("\n".join(GUIDE.section(section).commands()))
    cart = first.networks("cart")
    assert (cart["shop"]["IPAddress"], cart["shop"]["IPPrefixLen"]) == ("10.40.0.10", 24)
    assert IPv4Address(cart["storage"]["IPAddress"]) in IPv4Network("10.41.0.0/24")
    second("network create -d weave --subnet 10.40.0.0/24 shop")
    second.start("buyer", "--network shop")
    await resolves(second, "buyer", "basket", "10.40.0.10")
    first(f"run -d --pod checkout --stop-timeout 0 {IMAGE} sh -c '{HELLO}'")
    await until(
        lambda: second.shell("podman exec buyer nc checkout 80", check=False).stdout == "hello\n"
    )
    assert not any((await first.host.audit()).values())


@pytest.mark.daily
async def test_options_of_networks(pair: Pair) -> None:
    first, second = pair
    options = "--subnet 10.42.0.0/16 --ip-range 10.42.7.0/28 --gateway 10.42.0.1 -o mtu=1300"
    for number, podman in enumerate(pair):
        podman(f"network create -d weave {options} --route 192.0.2.0/24,10.42.0.9 app")
        podman.start(f"app{number}", "--network app -p 8080:80", HELLO)
    shown = [podman.networks(f"app{number}")["app"] for number, podman in enumerate(pair)]
    addresses = {IPv4Address(each["IPAddress"]) for each in shown}
    assert len(addresses) == 2
    assert addresses < set(IPv4Network("10.42.7.0/28"))
    assert {(each["Gateway"], each["IPPrefixLen"]) for each in shown} == {("10.42.0.1", 16)}
    with_gateway = [" 10.42.0.1/" in podman.shell("ip -4 addr").stdout for podman in pair]
    assert with_gateway == [True, True]
    seen = second.inside("app1", f"ip link; ip route; ping -c1 -W20 {first.host.address}")
    assert "mtu 1300" in seen
    assert "192.0.2.0/24 via 10.42.0.9" in seen
    await resolves(second, "app1", "app0", shown[0]["IPAddress"])
    await until(lambda: first.fetch(second.host.address, 8080) == "hello")
    assert not any((await second.host.audit()).values())
    second.start("router", "--network app --ip 10.42.0.1")
    holder = second.networks("router")["app"]["MacAddress"]
    await until(lambda: holder in second.inside("app1", "ping -c1 -W1 10.42.0.1 || true; ip neigh"))
    await until(lambda: first.fetch(second.host.address, 8080) == "hello")

    second("network create -d weave --subnet 10.43.0.0/24 --internal closed")
    second.start("hidden", "--network closed --ip 10.43.0.7 -p 8081:80", HELLO)
    assert "default" not in second.inside("hidden", "ip route")
    await resolves(second, "hidden", "hidden", "10.43.0.7")
    assert "8081" not in second.shell("nft list table ip weave").stdout


async def test_life_of_a_container(pair: Pair) -> None:
    first, second = pair
    for podman in pair:
        podman("network create -d weave --subnet 10.44.0.0/24 front")
    first("network create -d weave --subnet 10.45.0.0/24 back")
    mac = "02:00:00:00:44:05"
    first.start("web", f"--network front --ip 10.44.0.5 --mac-address {mac} -p 8080:80", HELLO)
    assert "in use" in second.refusal(f"run --rm --network front --ip 10.44.0.5 {IMAGE} true")
    for command in ("restart web", "network reload web"):
        first(command)
        shown = first.networks("web")["front"]
        assert (shown["IPAddress"], shown["MacAddress"]) == ("10.44.0.5", mac)
        await until(lambda: second.fetch(first.host.address, 8080) == "hello")
    first("network connect --alias shop back web")
    await resolves(first, "web", "shop", first.networks("web")["back"]["IPAddress"])
    first("network disconnect back web")
    await resolves(first, "web", "web", "10.44.0.5")
    first("network connect back web")
    first("network disconnect front web")
    (address,) = (each["IPAddress"] for each in first.networks("web").values())
    first.inside("web", f"ping -c1 -W20 {second.host.address}")
    assert address.startswith("10.45.0.")
    await until(lambda: second.fetch(first.host.address, 8080) == "hello")


async def test_published_ports(pair: Pair) -> None:
    first, second = pair
    here = first.host.address
    first("network create -d weave weave")
    ports = "-p 8080:80 -p 127.0.0.1:8081:80 -p 9078-9081:78-81 -p 80-81:80-81"
    first.start("web", f"--network weave {ports}", MIRROR)
    await until(lambda: first.fetch("127.0.0.1", 8080))
    for port in (8080, 9080, 80):
        assert f"{second.host.address}:" in second.fetch(here, port)
    assert first.fetch(here, 8080)
    assert first.fetch("127.0.0.1", 8081)
    assert not second.fetch(here, 8081)
    assert first.inside("web", f"nc {here} 8080")  # hairpin
    assert first(f"run --rm --network weave {IMAGE} nc {here} 8080")
    table = first.shell("nft list table ip weave").stdout
    assert "ip daddr 127.0.0.0/8 drop" in table
    first.shell("nft flush ruleset")
    await until(lambda: "chain published" in first.shell("nft list ruleset").stdout)
    assert second.fetch(here, 8080)


async def test_networks_by_name(pair: Pair) -> None:
    first, second = pair
    first("network create -d weave weave")
    first("network create -d weave -o isolate=true front")
    first("network create -d weave --internal back")
    (subnet,) = (one["subnet"] for one in json.loads(first("network inspect back"))[0]["subnets"])
    first.start("proxy", "--network weave -p 8080:80", MIRROR)
    first.shell("podman network connect front proxy; podman network connect back proxy")
    assert subnet in second.refusal("network create -d weave --internal --subnet 10.46.0.0/24 back")
    assert "internal" in second.refusal("network create -d weave back")
    second("network create -d weave --internal back")
    second.start("db", "--network back")
    address = second.networks("db")["back"]["IPAddress"]
    assert IPv4Address(address) in IPv4Network(subnet)
    assert f"{address}:" in second.inside(
        "db", f"nc {first.networks('proxy')['back']['IPAddress']} 80"
    )
    assert f"{second.host.address}:" in second.fetch(first.host.address, 8080)
    first("network disconnect weave proxy")
    await until(lambda: f"{second.host.address}:" in second.fetch(first.host.address, 8080))
    first.inside("proxy", f"ping -c1 -W20 {second.host.address}")
    for name, third in (("job", 1), ("job", 2), ("next", 2)):
        first(
            f"network create -d weave --subnet 10.46.{third}.0/24 {name}; podman network rm {name}"
        )
    create = "podman network create -d weave --subnet 10.46.2.0/24 last"
    await until(lambda: second.shell(create, check=False).returncode == 0)


async def test_one_name_on_two_hosts(pair: Pair) -> None:
    for podman in pair:
        podman("network create -d weave single")
        podman("network create -d weave --label weftnet.replica=true many")
        podman.start("db", "--network single")
        podman.start("worker", "--network many")

    async def warns_only_of(podman: Podman5, running: list[str], *names: str) -> bool:
        endpoints = json.loads(await http_get(podman.host, "/endpoints"))["Endpoints"]
        warnings = (await podman.host.report())["WarningDetails"] or ()
        twice = tuple(one["Subject"] for one in warnings if one["Code"] == "container-name-twice")
        return sorted(one["Label"] for one in endpoints) == running and twice == names

    for podman in pair:
        await until(partial(warns_only_of, podman, ["db", "db", "worker", "worker"], "db"))
    pair[1]("rm -f db")
    for podman in pair:
        await until(partial(warns_only_of, podman, ["db", "worker", "worker"]))


async def test_udp_flow_that_began_before_the_container(pair: Pair) -> None:
    first, second = pair
    first("network create -d weave weave")
    target = (first.host.address, 5353)
    with udp_socket(second.host.namespace.net_path) as client:
        first.start("other", "--network weave")  # from now on the host tracks flows
        client.sendto(b"early", target)
        first.start("dns", "--network weave -p 5353:53/udp")
        with udp_socket(first("inspect -f {{.NetworkSettings.SandboxKey}} dns")) as server:
            server.bind(("", 53))
            await until(lambda: client.sendto(b"late", target) and select([server], [], [], 0.1)[0])


def udp_socket(netns: str | Path) -> socket.socket:
    with Netns.open(str(netns)) as found:
        return found.run(lambda: socket.socket(type=socket.SOCK_DGRAM))


@pytest.mark.daily
async def test_next_to_podmans_own_network(pair: Pair) -> None:
    first, second = pair
    first("network create -d weave weave")
    first.start("both", "--network podman --network weave -p 8080:80", HELLO)
    await until(lambda: second.fetch(first.host.address, 8080) == "hello")
    second("network create -d weave weave")
    second.start("client", "--network weave")
    address = first.networks("both")["weave"]["IPAddress"]
    before = cached_packets(await first.host.ask_weft("status", "--json"))
    with anyio.fail_after(60):
        while cached_packets(await first.host.ask_weft("status", "--json")) == before:
            run_in_network(first, "both", *SERVER)
            run_in_network(second, "client", *CLIENT, address)
    first("network disconnect weave both")
    await until(lambda: second.fetch(first.host.address, 8080) == "hello")


@pytest.mark.daily
async def test_quadlet(pair: Pair, tmp_path: Path) -> None:
    """Run the commands of the generated units, since the lab has no systemd."""
    first, second = pair
    shutil.copy(ROOT / "examples" / "weave.network", tmp_path)
    example = (ROOT / "examples" / "web.container").read_text()
    changed = example.replace("docker.io/library/nginx", f'{IMAGE}\nExec=sh -c "{HELLO}"')
    (tmp_path / "web.container").write_text(changed)
    units = quadlet_commands(tmp_path, first)
    network, web = units["weave-network.service"], units["web.service"]
    assert network["After"] == "weft.service"
    first.shell(network["ExecStart"])
    first.shell(web["ExecStart"].replace("\\x20", " ").replace("--cgroups=split", ""))
    assert list(first.networks("web")) == ["weave"]
    await until(lambda: second.fetch(first.host.address, 8080) == "hello")


@pytest.mark.daily
async def test_compose(pair: Pair) -> None:
    first, _ = pair
    directory, run = first.node.directory, first.host.run_path
    # podman's Docker API drops driver_opts, so a wrapper gives the plugin the lab's socket
    (wrapper := directory / "compose" / "weave").parent.mkdir()
    option = f'"options":{{"routerSocket":"{run}/cni.sock"}},'
    edit = f"/routerSocket/!s|^{{|{{{option}|"
    wrapper.write_text(f"#!/bin/sh\nsed '{edit}' | {first.plugin} \"$@\"\n")
    wrapper.chmod(0o755)
    (directory / "api.conf").write_text(f'[network]\nnetavark_plugin_dirs = ["{wrapper.parent}"]')
    ours = {"driver": "weave", "ipam": {"driver": "weave"}}
    box = {"image": IMAGE, "pull_policy": "never", "command": ["sh", "-c", HELLO]}
    project = {
        "services": {
            "web": box | {"networks": ["front", "back"]},
            "db": box | {"networks": ["back"]},
        },
        "networks": {"front": ours, "back": ours | {"internal": True}},
    }
    (directory / "compose.yaml").write_text(json.dumps(project))
    program = next(one for one in CONDA.rglob("docker-compose") if one.is_file())
    compose = f"{program} -p shop -f {directory}/compose.yaml"
    script = f"""
        export DOCKER_HOST=unix://{directory}/api.sock DOCKER_CONFIG={directory}
        export CONTAINERS_CONF_OVERRIDE={directory}/api.conf
        podman system service -t 60 $DOCKER_HOST >/dev/null 2>&1 &
        trap "kill $!" EXIT
        until test -S {directory}/api.sock; do sleep 0.05; done
        {compose} up -d
        podman exec shop-web-1 nc db 80
        {compose} down -t 0
    """
    assert first.shell(script).stdout == "hello\n"


async def test_refusals(pair: Pair) -> None:
    first, _ = pair
    assert "no IPv6: leave out --ipv6" in first.refusal("network create -d weave --ipv6 six")
    outside = first.refusal("network create -d weave --subnet 11.0.7.0/24 outside")
    assert "outside the allocation range 10.32.0.0/12" in outside
    assert "or a private subnet" in outside
    first("network create -d weave weave")
    assert "no IPv6" in first.refusal(f"run --rm --network weave --ip6 fd00::5 {IMAGE} true")


async def test_ipv6(tmp_path_factory: pytest.TempPathFactory) -> None:
    async with Lab(1, containers=0, underlay="both") as lab:
        (host,) = lab.hosts
        await host.start_weft("--ipalloc-range6=fd00:32::/56", peers=[])
        podman = Podman5(RuntimeLabHost(host, tmp_path_factory.mktemp("six") / "h"))
        try:
            podman("network create -d weave --ipv6 --subnet fd00:32::a28:0/120 six")
            podman.start("web", "--network six --ip6 fd00:32::a28:7 -p 8080:80", HELLO)
            shown = podman.networks("web")["six"]
            assert (shown["IPAddress"], shown["IPPrefixLen"]) == ("10.40.0.7", 24)
            assert shown["GlobalIPv6Address"] == "fd00:32::a28:7"
            assert f"default via {shown['IPv6Gateway']} " in podman.inside("web", "ip -6 route")
            await until(
                lambda: all(podman.fetch(one, 8080) == "hello" for one in host.underlay.values())
            )
        finally:
            podman.clear()
        await is_clean(podman)


@pytest.mark.daily
async def test_node_is_down(pair: Pair) -> None:
    first, second = pair
    here = first.host.address
    first("network create -d weave weave")
    for name, port in (("stays", 8080), ("goes", 8081)):
        first.start(name, f"--network weave -p {port}:80", HELLO)
    await first.host.kill_weft()
    await until(lambda: second.fetch(here, 8080) == "hello")
    first("rm -f goes")
    message = first.refusal(f"run --rm --network weave {IMAGE} true")
    assert "the node service does not respond" in message
    assert "weft launch" in message
    await first.host.start_weft(peers=[second.host.address])
    await until(lambda: "8081" not in first.shell("nft list table ip weave").stdout)
    assert list(await first.node.attached()) == [first("ps -q")]
    assert second.fetch(here, 8080) == "hello"


@pytest.mark.daily
async def test_names_next_to_those_of_a_bridge(pair: Pair) -> None:
    podman, _ = pair
    start_upstream(podman.host)
    podman(f"network create -d weave --dns {UPSTREAM} ours")
    podman(f"network create -d weave --dns {UPSTREAM} --internal vault")
    podman("network create --internal --ipv6 blog")
    podman.start("near", "--network blog --network-alias db")
    podman.start("web", "--network vault --network-alias db")
    near, web = (
        podman.networks(name)[on]["IPAddress"] for name, on in (("near", "blog"), ("web", "vault"))
    )
    fields = "{{.State.Pid}} {{.ResolvConfPath}}"
    pid, path = podman(f"container inspect --format '{fields}' web").split()

    async def every_resolver_has(name: str, *wanted: str) -> None:
        servers = podman.shell(f"sed -n 's/^nameserver//p' {path}").stdout.split()
        assert servers
        for server in servers:
            dig = f"nsenter -n -t {pid} dig +short +tries=1 @{server} {name}"
            await until(
                lambda dig=dig: {*podman.shell(dig, check=False).stdout.split()} == {*wanted}, dig
            )

    await every_resolver_has("www.example.org")
    podman("network connect blog web")
    await every_resolver_has("db", near, web)
    await every_resolver_has("near.dns.podman +tcp", near)
    await every_resolver_has("www.example.org")
    podman("network connect ours web")
    await every_resolver_has("www.example.org", FOREIGN)
    podman("network disconnect vault web")
    await every_resolver_has("db", near)
    await every_resolver_has("www.example.org", FOREIGN)
    podman("network disconnect blog web")
    await every_resolver_has("db")
    await every_resolver_has("www.example.org", FOREIGN)


async def test_the_subnet_of_an_empty_bridge_is_refused(pair: Pair) -> None:
    first, _ = pair
    first("network create --subnet 172.21.0.0/16 empty")
    for subnet, name in (("172.21.3.0/24", "empty"), ("10.88.0.0/24", "podman")):
        refusal = first.refusal(f"network create -d weave --subnet {subnet} shop")
        assert f'podman\'s network "{name}"' in refusal
