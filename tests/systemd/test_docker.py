"""The tutorial and examples/compose, with the package's and Docker's own units, and real Compose.

All tests share two hosts. The tutorial comes first, since it needs them without nodes.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.docs.pages import Page
from tests.systemd import roots
from tests.systemd.docker import COMPOSE, inspect, start_docker_host
from tests.systemd.examples import ADDRESSES, allow_ssh, shell_on
from tests.systemd.machine import NEEDS_MACHINES, Machine, Switch
from tests.systemd.streams import check_cached
from tests.waiting import until_sync
from weftnet.base import timer_scale

pytestmark = [
    *NEEDS_MACHINES,
    pytest.mark.xdist_group("docker"),
    pytest.mark.skipif(not COMPOSE.exists(), reason="needs Compose, which micromamba installs"),
]

Hosts = tuple[Machine, Machine]

EXAMPLE = "/usr/share/doc/weftnet/examples/compose/compose.yaml"
DB, WEB = "counter-db-1", "counter-web-1"
WAIT_S = 120


def on_both(hosts: Hosts, step: Callable[[Machine], object]) -> None:
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(step, hosts))


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    lower, directory = roots.with_docker(), tmp_path_factory.mktemp("hosts")
    with ExitStack() as held:
        switch = held.enter_context(Switch())
        first, second = (Machine(*each, lower, directory, switch) for each in ADDRESSES.items())
        for host in (first, second):
            held.push(host)
        on_both((first, second), start_docker_host)
        yield first, second


@pytest.fixture(scope="module")
def counter(hosts: Hosts) -> Counter:
    first, second = hosts
    first.run("weft", "launch", "--detach")
    second.run("weft", "launch", "--detach", first.address)
    made = Counter(first, second)
    compose(first, "up", "-d", "db")
    made.until_db_is_known()
    for host in hosts:
        until_sync(
            lambda host=host: "(1 established)" in host.run("weft", "status"),
            "the peer",
            timeout_s=WAIT_S,
        )
    compose(second, "up", "-d", "web")
    return made


def compose(host: Machine, *words: str) -> None:
    host.run("docker", "compose", "-f", EXAMPLE, *words)


def until_named(host: Machine, name: str, *addresses: str) -> None:
    """Wait until a host's node knows a name at these addresses, and no others."""

    def is_known() -> bool:
        rows = (line.split() for line in host.ask("weft", "status", "dns").stdout.splitlines())
        return {row[1] for row in rows if row[:1] == [name]} == set(addresses)

    until_sync(is_known, f"{host.name} knows {name} at {addresses}", timeout_s=WAIT_S)


def address_of(host: Machine, container: str, network: str = "weave") -> str:
    return inspect(host, container, f".NetworkSettings.Networks.{network}.IPAddress")


class Counter:
    """The example application, with its database on one host and its web service on the other."""

    def __init__(self, db_host: Machine, web_host: Machine) -> None:
        self.db_host = db_host
        self.web_host = web_host

    def until_db_is_known(self) -> None:
        """Wait until Redis serves, and the other host has its name."""
        logs = ("docker", "logs", DB)
        until_sync(
            lambda: "Ready to accept" in self.db_host.run(*logs), "the database", timeout_s=WAIT_S
        )
        until_named(self.web_host, "db", address_of(self.db_host, DB))

    def visit(self) -> int:
        """Request the page from the other host until it has a count, and return that."""
        argv = ("curl", "-s", "--max-time", "20", f"http://{self.web_host.address}:8080")
        counts: list[str] = []

        def counted() -> bool:
            counts.extend(re.findall(r"Visits: (\d+)", self.db_host.ask(*argv).stdout))
            return bool(counts)

        until_sync(counted, "the page of the counter", timeout_s=WAIT_S)
        return int(counts[0])

    def check_first_attempt(self) -> None:
        """Check that a new container of the web service has reached the database at once."""
        self.visit()
        log = self.web_host.shell(f"docker logs {WEB} 2>&1")
        assert re.fullmatch(r":\d+\s+", log), "only Redis's response to the first instruction"
        assert inspect(self.web_host, WEB, ".RestartCount") == "0"

    def recreate_web(self) -> None:
        self.until_db_is_known()
        old = inspect(self.web_host, WEB, ".Id")
        compose(self.web_host, "up", "-d", "--force-recreate", "web")
        assert inspect(self.web_host, WEB, ".Id") != old
        self.check_first_attempt()

    def starts(self) -> list[str]:
        """Return when each of the two containers was last started."""
        places = ((self.db_host, DB), (self.web_host, WEB))
        return [inspect(host, name, ".State.StartedAt") for host, name in places]

    def check_return(self, starts: list[str], visits: int) -> None:
        """Check that both containers start again by themselves, with their data and names."""
        until_sync(lambda: not set(starts) & set(self.starts()), "new starts", timeout_s=WAIT_S)
        assert self.visit() > visits
        until_named(self.db_host, "web", address_of(self.web_host, WEB))
        self.recreate_web()
        for host in (self.db_host, self.web_host):
            until_sync(
                lambda host=host: len(allocated(host)) == 1, "no leaked address", timeout_s=WAIT_S
            )


def allocated(host: Machine) -> list[str]:
    owned = json.loads(host.run("curl", "-sS", "http://127.0.0.1:6784/ip"))["owned"]
    return [cidr for each in owned or () for cidr in each["addrs"]]


def control_pid(host: Machine) -> str:
    """Return the process id of the node's control; "" while there is none."""
    found = re.search(
        r"(\d+) \S+ .*weftnet.cli control", host.run("systemd-cgls", "-l", "-u", "weft.service")
    )
    return found[1] if found else ""


def test_tutorial(hosts: Hosts) -> None:
    page = Page("start/two-hosts.md")
    (excerpt,) = page.listings("yaml")
    assert excerpt in hosts[0].path(EXAMPLE).read_text()
    allow_ssh(*hosts)
    try:
        page.replay(shell_on(*hosts))
        for host in hosts:
            assert "weave" not in host.shell("docker network ls; ip link")
    finally:
        on_both(hosts, lambda host: host.ask("weft", "reset", "--force", "--yes"))


def test_the_first_instruction_reaches_the_other_host_by_name(counter: Counter) -> None:
    counter.check_first_attempt()


def test_a_stream_is_cached_next_to_the_rules_of_docker(counter: Counter) -> None:
    counter.visit()
    web, db = (
        (host, f"/proc/{inspect(host, name, '.State.Pid')}/ns/net")
        for host, name in ((counter.web_host, WEB), (counter.db_host, DB))
    )
    check_cached(web, db, address_of(counter.db_host, DB))


def test_either_side_is_recreated(counter: Counter) -> None:
    visits = counter.visit()
    compose(counter.db_host, "up", "-d", "--force-recreate", "db")
    assert counter.visit() > visits
    counter.recreate_web()


def test_dockerd_and_nodes_are_killed(hosts: Hosts, counter: Counter) -> None:
    """Their units start them again: dockerd at once, and so before the node."""
    starts, visits = counter.starts(), counter.visit()
    on_both(hosts, lambda host: host.run("systemctl", "kill", "--signal=KILL", "docker", "weft"))
    counter.check_return(starts, visits)


def test_both_hosts_reboot(hosts: Hosts, counter: Counter) -> None:
    starts, visits = counter.starts(), counter.visit()
    on_both(hosts, Machine.reboot)
    counter.check_return(starts, visits)


@pytest.mark.parametrize("listing", [0, 1], ids=["the network weave", "a subnet of its own"])
def test_networks_of_the_guide(hosts: Hosts, counter: Counter, listing: int) -> None:
    first, second = hosts
    services = {
        "server": {"image": "busybox", "command": "httpd -f -h /etc", "hostname": "served"},
        "client": {"image": "busybox", "command": "wget -qO- http://server.shop/hostname"},
    }
    networks = Page("guides/docker.md").listings("yaml")[listing]
    for host in hosts:
        host.write("/root/shop/compose.yaml", f"services: {json.dumps(services)}\n{networks}")
    try:
        first.shell("cd /root/shop; docker compose up -d server")
        address = address_of(first, "shop-server-1", ("weave", "shop_default")[listing])
        assert listing == 0 or address.startswith("10.40.1.")
        until_named(second, "server.shop", address)
        assert second.shell("cd /root/shop; docker compose run --rm -T client") == "served\n"
    finally:
        on_both(hosts, lambda host: host.shell("cd /root/shop; docker compose down --timeout 0"))
    assert "shop" not in first.run("docker", "network", "ls")


def test_an_attached_container_is_restarted(counter: Counter) -> None:
    """The node's unit has only a read-only view of Docker's files."""
    host = counter.web_host
    host.shell("docker run -d --init --name=broker --hostname=broker busybox sleep 3600")
    try:
        address = host.run("weft", "attach", "--rewrite-hosts", "broker").strip()
        host.run("docker", "restart", "broker")
        shown = ("docker", "exec", "broker", "ip", "address", "show", "ethwe")
        until_sync(
            lambda: f"inet {address}/" in host.ask(*shown).stdout, "its interface", timeout_s=WAIT_S
        )
        assert host.run("docker", "exec", "broker", "hostname", "-i").split() == [address]
        until_named(counter.db_host, "broker", address)
        counter.db_host.shell("docker run --rm --net=weave busybox ping -c 1 -w 60 broker")
    finally:
        host.run("docker", "rm", "--force", "broker")


def test_a_stopped_docker_stays_stopped(counter: Counter) -> None:
    """Its socket unit goes on listening, and any connection would start dockerd again."""
    host = counter.web_host

    def state() -> str:
        return host.run("systemctl", "show", "-P", "ActiveState", "docker").strip()

    timers = f"[Service]\nEnvironment={timer_scale.VARIABLE}=0.1\n"
    host.write("/run/systemd/system/weft.service.d/timers.conf", timers)
    host.shell("systemctl daemon-reload; systemctl restart weft; systemctl reset-failed docker")
    host.shell("docker run -d --rm --name=slow --stop-timeout=300 busybox sleep 3600")
    host.shell("docker run -d --init --name=attached busybox sleep 3600; weft attach attached")
    slow = inspect(host, "slow", ".State.Pid")

    host.run("systemctl", "stop", "--no-block", "docker")
    until_sync(lambda: state() == "deactivating", "the beginning of the stop", timeout_s=WAIT_S)
    time.sleep(4)  # the attached container ends, and a comparison of the endpoints falls due
    control = control_pid(host)
    host.shell(f"kill -9 {control}")
    until_sync(lambda: control_pid(host) not in ("", control), "another control", timeout_s=WAIT_S)
    until_sync(lambda: host.ask("weft", "status").returncode == 0, "its start", timeout_s=WAIT_S)
    host.shell(f"kill -9 {slow}")
    until_sync(lambda: state() != "deactivating", "the end of the stop", timeout_s=WAIT_S)
    time.sleep(2)  # the stream of events would be opened again
    assert host.is_active("docker.socket")
    assert state() == "inactive"

    host.run("systemctl", "start", "docker")
    counter.visit()
    until_named(counter.db_host, "web", address_of(host, WEB))
