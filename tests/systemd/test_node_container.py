"""Tests of the image as a node under Docker, following its guide. The tests build on each other.

The first host has neither weft nor Python, and uses ``docker run``. The second begins with a
packaged node, and replaces it by the shipped Compose file. Both have the newest Docker, because
``--privileged`` fails in Docker 20.10 if the host lacks any capability, and these hosts lack some.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from functools import partial

import pytest

from tests.docs.pages import Page
from tests.lab.kubernetes.programs import IMAGE
from tests.systemd.docker import NEEDS_DOCKER_HOSTS, Hosts, docker_hosts, inspect, on_both
from tests.systemd.examples import allow_ssh, follow, shell_on
from tests.systemd.machine import Machine
from tests.tree import ROOT
from tests.versions.programs import newest_docker
from tests.waiting import until_sync
from weftnet.base.version import VERSION

pytestmark = [*NEEDS_DOCKER_HOSTS, pytest.mark.xdist_group("node-container")]

GUIDE = Page("start/install.md", "A node as a container")
NAME = f"localhost/weftnet:{VERSION}"
ACCESS = ("--privileged", "--net=host", "--pid=host", "-v /:/host:rslave")
NETWORK = "docker network create -d weave --ipam-driver weave shop"
#: At its stop, it needs the network for longer than a node takes to end.
SLOW = "trap 'sleep 2; wget -qO- far/hostname; exit' TERM; httpd -h /etc; sleep 3600 & wait"

until = partial(until_sync, timeout_s=120)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with docker_hosts(tmp_path_factory.mktemp("hosts"), newest_docker()) as (first, second):
        first.shell("rm -r /usr/bin/weft /usr/lib/weftnet /usr/sbin/nft /etc/weft")
        first.shell("rm /usr/lib/systemd/network/70-weft.*")
        for host in (first, second):
            shutil.copy(IMAGE, host.path("/root/weftnet.tar"))
        shutil.copy(ROOT / "deploy/docker/compose.yaml", second.path("/root"))
        on_both((first, second), lambda host: follow(host, GUIDE.commands()))
        allow_ssh(first, second)
        GUIDE.replay(shell_on(first, second))
        yield first, second


def weft(host: Machine, words: str) -> str:
    return host.shell(f"docker exec weft weft {words}")


def peer_name(report: str) -> str:
    return str(json.loads(report)["Router"]["Name"])


def refusal(host: Machine, command: str) -> str:
    done = host.ask("sh", "-c", command, timeout_s=60)
    assert done.returncode == 1, done
    (line,) = done.stderr.splitlines()
    return line


def until_printed(host: Machine, command: str, text: str) -> None:
    until(lambda: text in host.ask("sh", "-c", command).stdout, f"{text} from {command}")


def check_application(hosts: Hosts) -> None:
    """Check names in both directions and the published port, and that dockerd has never waited."""
    first, second = hosts
    until_printed(first, "docker exec sidecar timeout 3 wget -qO- far/hostname", "far")
    until_printed(second, "docker exec far timeout 3 wget -qO- near/hostname", "near")
    until_printed(second, f"curl -sm 3 {first.address}:8080/hostname", "near")
    assert inspect(first, "stopped", ".State.Running") == "false"
    log = first.run("journalctl", "--unit=docker").splitlines()
    assert [line for line in log if "plugin" in line and "retrying in" in line] == []


@pytest.mark.parametrize("missing", [*ACCESS, "propagation"])
def test_missing_access_is_named(hosts: Hosts, missing: str) -> None:
    given = " ".join(each for each in ACCESS if each != missing)
    if missing == "propagation":
        given, missing = given.replace(ACCESS[-1], "-v /run:/host/run"), ACCESS[-1]
    line = refusal(hosts[0], f"docker run --rm {given} {NAME} docker-node")
    assert line.endswith(f"create it with {missing}")


def test_a_snap_is_sent_to_the_package(hosts: Hosts) -> None:
    hosts[0].shell("mkdir -p /var/lib/snapd/hostfs/etc")  # as a snap sees it
    line = refusal(hosts[0], f"docker run --rm {' '.join(ACCESS)} {NAME} docker-node")
    hosts[0].shell("rm -r /var/lib/snapd")
    assert "Docker is a snap" in line


def test_start(hosts: Hosts) -> None:
    first, second = hosts
    another = f"docker run --rm {' '.join(ACCESS)} {NAME} docker-node"
    first.shell(*GUIDE.listings("sh"))
    second.shell(f"weft launch --detach --password-file /etc/weft/password {first.address}")
    name = peer_name(second.shell("weft report"))
    second.shell(refusal(second, another).split("'")[1])
    GUIDE.section("Start the container with Compose").replay(shell_on(*hosts))
    GUIDE.section("Use the container").replay(shell_on(*hosts, may_fail=True))
    assert peer_name(weft(second, "report")) == name
    assert "encrypted=true" in weft(second, "status connections")
    follow(first, GUIDE.section("Use the container").commands())
    assert "driver: weave" in first.path("/usr/share/weftnet/compose.yaml").read_text()
    assert "remove its container" in refusal(first, another)
    assert "remove its container" in refusal(second, "weft launch --detach")
    assert "'docker exec'" in refusal(second, "weft reset --yes")
    assert "'docker stop'" in refusal(first, "docker exec weft weft stop")

    run = "docker run -d --init --restart=unless-stopped"
    second.shell(f"{NETWORK}; {run} --net=shop --name=far -h far busybox httpd -f -h /etc")
    first.shell(f"""
        {NETWORK}
        {run} --net=shop --name=near -h near -p 8080:80 busybox sh -c "{SLOW}"
        {run} --net=container:near --name=sidecar busybox sleep 3600
        {run} --net=shop --name=stopped busybox sleep 3600; docker stop stopped
        {run} --name=attached busybox sleep 3600
    """)
    check_application(hosts)
    address = weft(first, "attach attached").strip()
    second.shell(f"docker run --rm --net=weave busybox ping -c 1 -w 60 {address}")
    assert "shop" in weft(first, "network ls")
    weft(first, "doctor")


@pytest.mark.daily
def test_an_option_is_changed_until_the_container_stops(hosts: Hosts) -> None:
    host = hosts[0]
    started = inspect(host, "weft", ".State.StartedAt")
    assert "lasts only until it stops" in weft(host, "set --dns-ttl=7 2>&1")
    assert "--dns-ttl=7" in weft(host, "set").split()
    assert inspect(host, "weft", ".State.StartedAt") == started
    check_application(hosts)
    assert host.shell("grep -rsl dns-ttl /etc/weft /var/lib/weave/*.env || true") == ""
    host.run("docker", "restart", "weft")
    until_printed(host, "docker exec weft weft status", "Router: ready")
    assert "--dns-ttl=7" not in weft(host, "set").split()


@pytest.mark.daily
def test_the_container_is_replaced(hosts: Hosts) -> None:
    host = hosts[1]
    before = peer_name(weft(host, "report")), inspect(host, "far", ".State.StartedAt")
    host.run("docker", "stop", "weft")
    assert inspect(host, "weft", ".State.ExitCode") == "0"
    host.shell("cd /root; docker compose up -d --force-recreate")
    check_application(hosts)
    assert (peer_name(weft(host, "report")), inspect(host, "far", ".State.StartedAt")) == before


@pytest.mark.daily
def test_docker_stops_and_starts(hosts: Hosts) -> None:
    host = hosts[0]
    host.run("systemctl", "stop", "docker")
    assert host.ask("systemctl", "is-active", "docker").stdout == "inactive\n"
    host.run("systemctl", "start", "docker")
    check_application(hosts)
    assert host.run("docker", "logs", "near") == "far\n"


@pytest.mark.daily
def test_dockerd_and_containers_are_killed(hosts: Hosts) -> None:
    """The sockets of the driver stay in /run."""
    host = hosts[0]
    host.run("systemctl", "kill", "--signal=KILL", "docker", "docker-*.scope")
    check_application(hosts)


@pytest.mark.daily
@pytest.mark.parametrize("patience_s", [60, 0], ids=["clean", "power failure"])
def test_reboot(hosts: Hosts, patience_s: int) -> None:
    host = hosts[0]
    name = peer_name(weft(host, "report"))
    host.power_off(patience_s)
    host.boot()
    check_application(hosts)
    until_printed(host, "docker exec attached ip address show ethwe", "inet 10.")
    assert peer_name(weft(host, "report")) == name


@pytest.mark.daily
def test_live_restore(hosts: Hosts) -> None:
    host = hosts[0]
    settings = json.loads(host.path("/etc/docker/daemon.json").read_text())
    host.write("/etc/docker/daemon.json", json.dumps(settings | {"live-restore": True}))
    host.run("systemctl", "reload", "docker")
    until_printed(host, "docker info -f {{.LiveRestoreEnabled}}", "true")
    starts = [inspect(host, name, ".State.StartedAt") for name in ("weft", "near")]
    host.run("systemctl", "restart", "docker")
    check_application(hosts)
    assert host.shell("docker run --rm --net=shop busybox wget -qO- far/hostname") == "far\n"
    assert [inspect(host, name, ".State.StartedAt") for name in ("weft", "near")] == starts


def test_remove(hosts: Hosts) -> None:
    second, removal = hosts[1], GUIDE.section("Remove the container")
    until(lambda: inspect(second, "weft", ".State.Health.Status") == "healthy", "the health check")
    removal.replay(shell_on(*hosts), slice(1))
    second.run("docker", "restart", "weft")
    until_printed(second, "docker logs weft 2>&1 | grep -c 'was removed from this host'", "2")
    removal.replay(shell_on(*hosts), slice(1, None))
    for host in hosts:
        assert "weave" not in host.shell("ip link; iptables-save")
        assert "weft" not in host.shell("ls /var/lib/weave /etc/systemd/network")
    assert "weave" not in second.shell("docker network ls; nft list tables; ls /etc/docker/plugins")


def test_join_by_a_token(hosts: Hosts) -> None:
    first, second = hosts
    run = f"docker run -d --name=weft {' '.join(ACCESS)} {NAME} docker-node"
    first.shell(run)
    until_printed(first, "docker exec weft weft status", "Router: ready")
    second.shell(f"{run} {weft(first, 'invite').partition('--detach')[2]}")
    until_printed(second, "docker exec weft weft status connections", "established encrypted")
    first.run("docker", "stop", "weft")
    second.run("docker", "restart", "weft")  # with the used token, and without the inviter
    until_printed(second, "docker exec weft weft status", "Members: 2 with host keys (locked)")
