"""Tests of the tutorial and examples/compose, with real Compose, Docker and systemd units.

All tests share two hosts. The tutorial runs first, since it needs hosts without nodes. The guide
that needs hosts without networks runs next.
"""

from __future__ import annotations

import json
import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.pages import Page
from tests.systemd import roots, service
from tests.systemd.docker import (
    NEEDS_DOCKER_HOSTS,
    REDIS_IMAGE,
    Hosts,
    docker_hosts,
    import_program,
    inspect,
    on_both,
)
from tests.systemd.examples import allow_ssh, retrying_curl, shell_on
from tests.systemd.machine import Machine
from tests.systemd.streams import check_cached
from tests.waiting import until_sync
from weftnet.base import timer_scale

pytestmark = [*NEEDS_DOCKER_HOSTS, pytest.mark.xdist_group("docker")]

EXAMPLE = "/usr/share/doc/weftnet/examples/compose/compose.yaml"
OVERRIDE = "/root/counter.override.yaml"
DB, APP = "counter-db-1", "counter-app-1"
WAIT_S = 120


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with docker_hosts(tmp_path_factory.mktemp("hosts")) as both:
        on_both(both, lambda host: host.shell(REDIS_IMAGE))
        yield both


@pytest.fixture(scope="module")
def launched(hosts: Hosts) -> Hosts:
    first, second = hosts
    first.run("weft", "launch", "--detach", "--no-password")
    second.run("weft", "launch", "--detach", "--no-password", first.address)
    return hosts


@pytest.fixture(scope="module")
def counter(launched: Hosts) -> Counter:
    first, second = launched
    made = Counter(first, second)
    first.write(OVERRIDE, "services: {}")
    second.write(OVERRIDE, "services: {db: {scale: 0}}")
    compose(first, "up", "-d", "db")
    made.until_db_is_known()
    for host in launched:
        until_sync(
            lambda host=host: "(1 established)" in host.run("weft", "status"),
            "the peer",
            timeout_s=WAIT_S,
        )
    compose(second, "up", "-d")
    assert DB not in second.run("docker", "ps", "--all")
    return made


def compose(host: Machine, *words: str) -> None:
    host.run("docker", "compose", "-f", EXAMPLE, "-f", OVERRIDE, *words)


def until_named(host: Machine, name: str, *addresses: str) -> None:
    """Wait until a host's node knows a name at these addresses only, apart from ``front``."""

    def is_known() -> bool:
        rows = json.loads(host.ask("weft", "ps", "--all-hosts", "--json").stdout or "[]")
        named = (row for row in rows if name in row["Names"] and row["Network"] != "counter_front")
        return {each.split("/")[0] for row in named for each in row["Addresses"]} == set(addresses)

    until_sync(is_known, f"{host.name} knows {name} at {addresses}", timeout_s=WAIT_S)


def address_of(host: Machine, container: str, network: str = "counter_back") -> str:
    return inspect(host, container, f".NetworkSettings.Networks.{network}.IPAddress")


class Counter:
    """The example application, with its database on one host and the other tiers on the other."""

    def __init__(self, db_host: Machine, app_host: Machine) -> None:
        self.db_host = db_host
        self.app_host = app_host

    def until_db_is_known(self) -> None:
        """Wait until Redis serves, and the other host has its name."""
        logs = ("docker", "logs", DB)
        until_sync(
            lambda: "Ready to accept" in self.db_host.run(*logs), "the database", timeout_s=WAIT_S
        )
        until_named(self.app_host, "db", address_of(self.db_host, DB))

    def visit(self) -> int:
        """Request the page from the other host until it has a count, and return that."""
        argv = ("curl", "-s", "--max-time", "20", f"http://{self.app_host.address}:8080")
        counts: list[str] = []

        def counted() -> bool:
            counts.extend(re.findall(r"Visits: (\d+)", self.db_host.ask(*argv).stdout))
            return bool(counts)

        until_sync(counted, "the page of the counter", timeout_s=WAIT_S)
        return int(counts[0])

    def check_first_attempt(self) -> None:
        """Check that a new container of the application has reached the database at once."""
        self.visit()
        log = self.app_host.shell(f"docker logs {APP} 2>&1")
        assert re.fullmatch(r":\d+\s+", log), "only Redis's response to the first instruction"
        assert inspect(self.app_host, APP, ".RestartCount") == "0"

    def recreate_app(self) -> None:
        self.until_db_is_known()
        old = inspect(self.app_host, APP, ".Id")
        compose(self.app_host, "up", "-d", "--force-recreate", "app")
        assert inspect(self.app_host, APP, ".Id") != old
        self.check_first_attempt()

    def starts(self) -> list[str]:
        """Return when each of the two containers was last started."""
        places = ((self.db_host, DB), (self.app_host, APP))
        return [inspect(host, name, ".State.StartedAt") for host, name in places]

    def check_return(self, starts: list[str], visits: int) -> None:
        """Check that both containers start again by themselves, with their data and names."""
        until_sync(lambda: not set(starts) & set(self.starts()), "new starts", timeout_s=WAIT_S)
        assert self.visit() > visits
        until_named(self.db_host, "app", address_of(self.app_host, APP))
        self.recreate_app()
        # those of the endpoints, and the host's own in each of its networks
        for host, count in ((self.db_host, 2), (self.app_host, 5)):
            until_sync(
                lambda host=host, count=count: len(allocated(host)) == count,
                "no leaked address",
                timeout_s=WAIT_S,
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


@pytest.mark.daily
def test_tutorial(hosts: Hosts) -> None:
    page = Page("start/two-hosts.md")
    (excerpt,) = page.listings("yaml")
    assert excerpt in hosts[0].path(EXAMPLE).read_text()
    try:
        page.replay(retrying_curl(*hosts))
        for host in hosts:
            assert "weave" not in host.shell("docker network ls; ip link")
    finally:
        on_both(hosts, lambda host: host.ask("weft", "reset", "--force", "--yes"))


@pytest.mark.daily
def test_guide_to_networks(launched: Hosts) -> None:
    Page("guides/networks.md", "List and remove networks").replay(shell_on(*launched))
    assert "shop" not in launched[0].run("docker", "network", "ls")


def test_the_first_instruction_reaches_the_other_host_by_name(counter: Counter) -> None:
    counter.check_first_attempt()


def test_only_the_application_reaches_the_database(counter: Counter) -> None:
    counter.visit()
    probe = ("sh", "-c", f"echo PING | nc -w 2 {address_of(counter.db_host, DB)} 6379")
    assert "PONG" in counter.app_host.run("docker", "exec", APP, *probe)
    assert counter.app_host.ask("docker", "exec", "counter-web-1", *probe).stderr.startswith("nc:")


def test_a_stream_is_cached_next_to_the_rules_of_docker(counter: Counter) -> None:
    counter.visit()
    app, db = (
        (host, f"/proc/{inspect(host, name, '.State.Pid')}/ns/net")
        for host, name in ((counter.app_host, APP), (counter.db_host, DB))
    )
    check_cached(app, db, address_of(counter.db_host, DB))


@pytest.mark.daily
def test_either_side_is_recreated(counter: Counter) -> None:
    visits = counter.visit()
    compose(counter.db_host, "up", "-d", "--force-recreate", "db")
    assert counter.visit() > visits
    counter.recreate_app()


@pytest.mark.daily
def test_dockerd_and_nodes_are_killed(hosts: Hosts, counter: Counter) -> None:
    """Their units start them again: dockerd at once, and so before the node."""
    starts, visits = counter.starts(), counter.visit()
    on_both(hosts, lambda host: host.run("systemctl", "kill", "--signal=KILL", "docker", "weft"))
    counter.check_return(starts, visits)


def test_both_hosts_reboot(hosts: Hosts, counter: Counter) -> None:
    starts, visits = counter.starts(), counter.visit()
    on_both(hosts, Machine.reboot)
    counter.check_return(starts, visits)


@pytest.mark.daily
@pytest.mark.parametrize("listing", [0, 1], ids=["the network weave", "networks of its own"])
def test_networks_of_the_guide(hosts: Hosts, counter: Counter, listing: int) -> None:
    first, second = hosts
    services: dict[str, dict[str, object]] = {
        "server": {"image": "busybox", "command": "httpd -f -h /etc", "hostname": "served"},
        "client": {"image": "busybox", "command": "wget -qO- http://server.shop/hostname"},
    }
    for each in services.values():
        each["networks"] = [("default", "back")[listing]]
    networks = (Page("guides/docker.md"), Page("guides/networks.md"))[listing].listings("yaml")[0]
    for host in hosts:
        host.write("/root/shop/compose.yaml", f"services: {json.dumps(services)}\n{networks}")
    try:
        first.shell("cd /root/shop; docker compose up -d server")
        address = address_of(first, "shop-server-1", ("weave", "shop_back")[listing])
        until_named(second, "server.shop", address)
        assert second.shell("cd /root/shop; docker compose run --rm -T client") == "served\n"
    finally:
        on_both(hosts, lambda host: host.shell("cd /root/shop; docker compose down --timeout 0"))
    assert "shop" not in first.run("docker", "network", "ls")


@pytest.fixture
def shop(hosts: Hosts, counter: Counter) -> Iterator[Hosts]:
    """Run the replicas and the proxy of the guide to services."""
    if not service.NGINX.exists():
        pytest.skip("needs nginx, which micromamba installs")
    try:
        service.start(hosts)
        yield hosts
    finally:
        on_both(hosts, service.remove)


def sign_page(host: Machine) -> None:
    """Make a host's replica respond with the name of the host."""
    host.run("docker", "exec", "shop-app-1", "sh", "-c", f"echo {host.name} >/tmp/index.html")


def test_replicas_behind_a_proxy(shop: Hosts) -> None:
    first, second = shop
    on_both(shop, sign_page)
    until_sync(lambda: service.responses(second) == {"host1", "host2"}, "both replicas")
    probe = ("nc", "-w", "1", address_of(first, "shop-db-1", "shop_default"), "6379")
    refused = first.ask("docker", "run", "--rm", "--net=proxy", "busybox", *probe)
    assert refused.stderr.startswith("nc:")


@pytest.mark.daily
def test_replicas_are_updated_and_moved(shop: Hosts) -> None:
    first, second = shop
    with service.requesting(first) as requests:
        service.follow(shop, "Update")
        assert service.responses(second) == {"version 2"}
        service.follow(shop, "Move a replica")
    assert requests.failures == []
    assert "shop-app" not in second.run("docker", "ps", "--all")


@pytest.mark.daily
def test_a_database_is_moved(shop: Hosts) -> None:
    first, second = shop
    allow_ssh(first, second)
    first.run("ssh", second.address, "true")  # the first login prints a warning
    second.shell("docker compose -p shop down --timeout 0")  # as the preceding section leaves it

    def ask(query: str) -> str:
        client = f"echo {query} | nc -w 2 db 6379"
        return first.ask("docker", "exec", "shop-app-1", "sh", "-c", client).stdout

    until_sync(lambda: "+OK" in ask("SET fruit pear"), "the database")
    service.follow(shop, "Move a database")
    assert "shop-db" not in first.run("docker", "ps", "--all")
    until_sync(lambda: "pear" in ask("GET fruit"), "the moved data")


@pytest.mark.daily
def test_prometheus_discovers_each_replica(shop: Hosts) -> None:
    first, _ = shop
    if not (promtool := shutil.which("promtool")):
        pytest.skip("needs promtool")
    on_both(shop, sign_page)
    import_program(first, "promtool", Path(promtool))
    first.write(
        "/root/prometheus.yml", service.GUIDE.section("Monitor each replica").listings("yaml")[0]
    )
    found = first.shell(
        "docker run --rm --net=proxy -v /root/prometheus.yml:/prometheus.yml promtool"
        " check service-discovery --timeout=5s /prometheus.yml shop"
    )
    targets = sorted(each["labels"]["instance"] for each in json.loads(found))
    assert targets == [f"shop-app-1.proxy.{host.name}.host.weave.local:80" for host in shop]
    for host, target in zip(shop, targets, strict=True):
        assert (
            first.shell(f"docker run --rm --net=proxy busybox wget -qO- {target}")
            == f"{host.name}\n"
        )


@pytest.mark.daily
def test_a_machine_without_containers_reaches_the_service(shop: Hosts, tmp_path: Path) -> None:
    first, _ = shop
    with Machine("laptop", "192.0.2.20", roots.workstation(), tmp_path, first.switch) as laptop:
        laptop.run("weft", "launch", "--detach", "--no-password", first.address)
        try:
            service.GUIDE.section("Reach it from your own machine").replay(retrying_curl(laptop))
            laptop.run("weft", "expose", "--network", "shop_default")
            ping = "exec 3<>/dev/tcp/db.shop_default.weave.local/6379; echo PING >&3; head -n 1 <&3"
            until_sync(lambda: "PONG" in laptop.ask("bash", "-c", ping).stdout, "the database")
        finally:
            laptop.run("weft", "reset", "--force", "--yes")


@pytest.mark.daily
def test_an_attached_container_is_restarted(counter: Counter) -> None:
    """The node's unit has only a read-only view of Docker's files."""
    host = counter.app_host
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


@pytest.mark.daily
def test_a_stopped_docker_stays_stopped(counter: Counter) -> None:
    """Its socket unit goes on listening, and any connection would start dockerd again."""
    host = counter.app_host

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
    until_named(counter.db_host, "app", address_of(host, APP))
