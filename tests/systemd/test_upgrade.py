"""Tests that each package format upgrades an installation under traffic, and can be removed.

The Debian package is also upgraded from that of the preceding release, and rolled back to it.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests import releases
from tests.systemd import roots
from tests.systemd.machine import NEEDS_MACHINES, Machine, Switch
from tests.systemd.streams import no_ping_lost
from tests.systemd.test_package import attach, check_neighbour_limits, children, main_pid, traces
from tests.waiting import until_sync
from weftnet.base.version import described

pytestmark = [*NEEDS_MACHINES, pytest.mark.xdist_group("bundle")]

PROGRAMS = "nftables python3 rpm socat"
PASSWORD_FILE = "--password-file=/etc/weft/password"
UNITS = "/etc/systemd/system"


@contextmanager
def two_hosts(directory: Path, *files: Path) -> Iterator[tuple[Machine, Machine]]:
    """Boot two hosts without Weftnet, which have these files in /srv."""
    lower = roots.with_programs(PROGRAMS)
    with (
        Switch() as switch,
        Machine("h1", "192.0.2.1", lower, directory, switch) as one,
        Machine("h2", "192.0.2.2", lower, directory, switch) as two,
    ):
        for host in (one, two):
            for file in files:
                shutil.copy(file, host.path("/srv"))
        yield one, two


def add_pod(host: Machine, name: str) -> str:
    """Attach a container by the CNI plugin that is in /opt/cni, and return its address."""
    network = json.loads(host.shell("cat /etc/cni/net.d/*weave*"))
    host.write("/run/plugin.json", json.dumps(network.pop("plugins")[0] | network))
    call = f"CNI_COMMAND=ADD CNI_CONTAINERID={name} CNI_NETNS=/run/netns/{name} CNI_IFNAME=eth0"
    result = host.shell(f"ip netns add {name}; {call} /opt/cni/bin/weave-net </run/plugin.json")
    return json.loads(result)["ips"][0]["address"].partition("/")[0]


def write_password(host: Machine) -> None:
    host.shell(f"umask 077; mkdir -p /etc/weft; echo {'long' * 9} >/etc/weft/password")


def check_upgrade(
    hosts: tuple[Machine, Machine],
    install: str,
    *steps: tuple[str, str],
    options: Sequence[str] = (PASSWORD_FILE,),
) -> None:
    """Upgrade host by host, while their containers ping, and echo lines over one TCP connection.

    Each step is a command that installs a release, and the version that this release prints.
    """
    one, two = hosts
    for host in hosts:
        host.shell(install)
        write_password(host)
        host.run("weft", "launch", "--detach", *options, one.address)
    attach(one, "client")
    two.run("weft", "setup-cni", "--wait", "30")
    server = add_pod(two, "server")
    two.start("ip netns exec server socat TCP-LISTEN:7007 PIPE")
    until_sync(lambda: "7007" in two.shell("ip netns exec server ss -ltn"), "the server")
    one.run("ip", "netns", "exec", "client", "ping", "-c", "1", "-w", "30", server)
    lines = "for line in $(seq 6000); do echo $line; sleep 0.1; done"
    one.start(
        f"{lines} | ip netns exec client socat - TCP:{server}:7007 >/run/echoed".replace("$", "$$")
    )

    def echoed() -> list[int]:
        return [int(line) for line in one.shell("cat /run/echoed || true").split()]

    is_open = not options
    until_sync(echoed, "the stream")
    for number, (command, version) in enumerate(steps):
        for host in hosts:
            pid, before = main_pid(host), children(host)
            executes = "weft 0.6.0\n" not in (host.run("weft", "version"), f"weft {version}\n")
            with no_ping_lost(one, "client", server):
                host.shell(command)
            after = children(host)
            assert (main_pid(host) == pid, len(after), after & before) == (executes, 2, set())
            assert host.run("weft", "version") == f"weft {version}\n"
            assert f"Version: {version.partition('+')[0]} " in host.run("weft", "status")
            count = len(echoed())
            until_sync(lambda count=count: len(echoed()) > count + 5, "the stream after the change")
        numbers = echoed()
        assert numbers == list(range(1, len(numbers) + 1))
        added = add_pod(two, f"later{number}")
        assert added != server
        one.run("ip", "netns", "exec", "client", "ping", "-c", "1", "-w", "30", added)
        assert ("established encrypted" in one.run("weft", "status", "connections")) != is_open


def check_removal(host: Machine, remove: str, install: str) -> None:
    """Check that a removal keeps the node, and leaves nothing after a reset."""
    files = "cat /etc/weft/* /etc/cni/net.d/*; ls /var/lib/weave/weft-data.db /opt/cni/bin"
    before, addresses = host.shell(files), host.run("weft", "ps")
    assert "'weft reset' before the removal" in host.shell(f"{remove} 2>&1")
    assert host.shell("find /etc/systemd -name '*weft*'; ss -Hltn sport 6783") == ""
    assert host.shell(files) == before
    host.shell(f"{install}; weft launch --detach")
    until_sync(lambda: "encrypted" in host.run("weft", "status", "connections"), "the peer")
    assert host.run("weft", "ps") == addresses

    host.shell(f"weft reset --yes; {remove}")
    assert traces(host) == ""
    assert host.shell("find /usr /opt /etc -name '*weft*' -o -name '*weave*'") == "/etc/weft\n"


@pytest.mark.parametrize("is_open", [True, False], ids=["open", "encrypted"])
def test_the_deb_replaces_that_of_0_6_0_and_is_rolled_back(tmp_path: Path, is_open: bool) -> None:
    """An open network of that release was launched without --no-password, and stays open."""
    old, new = releases.packaged(releases.PREVIOUS), roots.package()
    with two_hosts(tmp_path, old, new) as hosts:
        install, upgrade = (f"dpkg --install /srv/{each.name}" for each in (old, new))
        steps = (upgrade, described()), (install, "0.6.0")
        check_upgrade(hosts, install, *steps, options=() if is_open else (PASSWORD_FILE,))
        one, two = hosts
        two.shell(upgrade)
        assert len(two.shell("ls -d /usr/lib/weftnet/lib*/python3*").split()) == 1
        assert two.run("dpkg", "--verify", "weftnet") == ""
        two.reboot()
        address = attach(two, "rebooted")
        one.run("ip", "netns", "exec", "client", "ping", "-c", "1", "-w", "60", address)


@pytest.mark.daily
def test_a_drop_in_and_a_copy_of_the_unit_of_0_6_0_keep_working(tmp_path: Path) -> None:
    """The last rollback is that of a node which systemd itself has started."""
    old, new = releases.packaged(releases.PREVIOUS), roots.package()
    with two_hosts(tmp_path, old, new) as hosts:
        install, upgrade = (f"dpkg --install /srv/{each.name}" for each in (old, new))
        one, two = hosts
        one.write(
            f"{UNITS}/weft.service.d/own.conf",
            "[Service]\nLoadCredential=weave-password:/etc/weft/password\n"
            "ExecStart=\nExecStart=/usr/bin/weft launch --nickname own $WEFT_ARGS --no-dns\n",
        )
        two.shell(install)
        unit = two.run("cat", "/usr/lib/systemd/system/weft.service")
        two.write(f"{UNITS}/weft.service", unit.replace("#LoadCredential", "LoadCredential"))
        steps = [(each, described()) for each in (upgrade, "weft set --dns-ttl=7", upgrade)]
        check_upgrade(hosts, install, *steps, (install, "0.6.0"), options=["--dns-ttl=5"])
        for host, own in ((one, {"--nickname=own", "--no-dns"}), (two, set())):
            for command in ("true", f"{upgrade}; systemctl restart weft", install):
                host.shell(command)
                assert set(host.run("weft", "set").split()) == {"--dns-ttl=7", one.address, *own}
                assert "Encryption: enabled" in host.run("weft", "status")


def check_one_unit(host: Machine) -> None:
    """Check that weft.service alone runs the node, and is enabled."""
    assert host.is_active("weft")
    assert host.shell(f"find {UNITS} -name '*weft*' -type l -printf %f") == "weft.service"
    assert host.run("systemctl", "list-units", "--all", "--no-legend", "weft-*") == ""


@pytest.mark.daily
def test_the_two_units_of_0_6_0_become_one(tmp_path: Path) -> None:
    """The first host has drop-ins, and runs. The second has an edited copy, and is stopped."""
    old, new = releases.packaged(releases.PREVIOUS), roots.package()
    with two_hosts(tmp_path, old, new) as hosts:
        one, two = hosts
        for host in hosts:
            host.run("dpkg", "--install", f"/srv/{old.name}")
            write_password(host)
        one.write(
            f"{UNITS}/weft-control.service.d/own.conf",
            "[Service]\nLoadCredential=weave-password:/etc/weft/password\nReadWritePaths=/srv\n"
            "ExecStart=\nExecStart=/usr/bin/weft control \\\n  --nickname own $WEFT_ARGS\n",
        )
        one.write(
            f"{UNITS}/weft-router.service.d/own.conf",
            "[Service]\nEnvironment=WEFT_WORKERS=3\nCapabilityBoundingSet=~CAP_SYS_ADMIN\n",
        )
        unit = two.run("cat", "/usr/lib/systemd/system/weft-control.service")
        two.write(f"{UNITS}/weft-control.service", unit.replace("#LoadCred", "LoadCred"))
        two.write("/etc/weft/weft.env", f"WEFT_ARGS={one.address}\n")
        one.shell("systemctl enable --now weft-control weft-router")
        two.shell("systemctl enable weft-control weft-router")
        address = attach(one, "c1")

        said = one.shell(f"dpkg --install /srv/{new.name} 2>&1")
        assert f"{UNITS}/weft-router.service.d/own.conf" in said
        check_one_unit(one)
        assert set(one.run("weft", "set").split()) == {"--nickname=own", "--workers=3"}
        assert "/srv" in one.run("systemctl", "show", "-P", "ReadWritePaths", "weft")
        two.run("dpkg", "--install", f"/srv/{new.name}")
        assert not two.is_active("weft")
        two.reboot()
        check_one_unit(two)
        attach(two, "c2")
        two.run("ip", "netns", "exec", "c2", "ping", "-c", "1", "-w", "60", address)
        assert "established encrypted" in two.run("weft", "status", "connections")


@pytest.mark.daily
def test_two_units_that_an_upgrade_may_not_restart_become_one(tmp_path: Path) -> None:
    old, new = releases.packaged(releases.PREVIOUS), roots.package()
    with two_hosts(tmp_path, old, new) as (one, two):
        for host in (one, two):
            host.shell(f"""
                dpkg --install /srv/{old.name}; systemctl enable --now weft-control weft-router
                printf '#!/bin/sh\\nexit 101\\n' | install /dev/stdin /usr/sbin/policy-rc.d
                dpkg --install /srv/{new.name}
            """)
            assert host.is_active("weft-router")
        one.reboot()
        assert json.loads(two.run("weft", "launch", "--detach", "--json"))["Node"] == "restarted"
        for host in (one, two):
            check_one_unit(host)
            host.run("weft", "reset", "--yes")
            assert traces(host) == ""


@pytest.mark.daily
def test_the_rpm(tmp_path: Path) -> None:
    with two_hosts(tmp_path, roots.package("rpm")) as hosts:
        # Debian's glibc and nftables are not in rpm's database
        upgrade = "rpm --reinstall --nodeps /srv/*.rpm"
        check_upgrade(hosts, "rpm -i --nodeps /srv/*.rpm", (upgrade, described()))
        check_removal(hosts[1], "rpm --erase weftnet", "rpm -i --nodeps /srv/*.rpm")


@pytest.mark.daily
def test_the_archive(tmp_path: Path) -> None:
    with two_hosts(tmp_path, roots.package("archive")) as hosts:
        unpack = "mkdir '/srv/a b'; tar -C '/srv/a b' -xf /srv/*.tar.gz"
        install = "'/srv/a b'/weftnet-*/install.sh"
        check_upgrade(hosts, f"{unpack}; {install}", (install, described()))
        _, host = hosts
        check_neighbour_limits(host, install)
        check_removal(host, f"{install} uninstall", install)
        assert host.shell("'/srv/a b'/weftnet-*/bin/weft version") == f"weft {described()}\n"


@pytest.mark.daily
def test_a_node_outlives_a_change_of_the_form(tmp_path: Path) -> None:
    with two_hosts(tmp_path, roots.package(), roots.package("archive")) as (one, two):
        for host in (one, two):
            host.shell(
                f"dpkg --install /srv/*.deb; weft launch --detach --no-password {one.address}"
            )
        address = attach(one, "c1")
        attach(two, "c2")
        two.shell("tar -C /srv -xf /srv/*.tar.gz")
        install = "/srv/weftnet-*/install.sh"
        program = 'readlink "/proc/$(systemctl show -P MainPID weft)/exe"'
        for change, prefix in (
            (f"{install}; dpkg --purge weftnet", "/usr/local"),
            (f"dpkg --install /srv/*.deb; {install} uninstall", "/usr"),
        ):
            two.shell(change)
            assert two.shell(program).startswith(f"{prefix}/lib/weftnet/")
            two.run("ip", "netns", "exec", "c2", "ping", "-c", "1", "-w", "30", address)
        two.reboot()
        until_sync(lambda: "established" in two.run("weft", "status", "connections"), "the peer")

        two.shell(f"dpkg --purge weftnet; PREFIX=/opt/weft {install} | sed -n 's/.* run: //p' | sh")
        two.run("/opt/weft/bin/weft", "launch", "--detach")
        assert two.shell(program).startswith("/opt/weft/")
        two.shell(f"PREFIX=/opt/weft {install} uninstall")
        assert two.shell("ss -Hltn sport 6783") == ""
        assert two.shell("find /etc/systemd /opt -name '*weft*' ! -type d") == ""
