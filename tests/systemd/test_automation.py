"""Tests of the manual's Ansible playbook, cloud-init file and backup steps, on booted hosts."""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.docs.pages import Page
from tests.systemd import roots
from tests.systemd.examples import follow
from tests.systemd.machine import HOME, NEEDS_MACHINES, Machine, Switch
from tests.systemd.test_package import children, main_pid
from tests.tree import ROOT
from tests.waiting import until_sync

pytestmark = [*NEEDS_MACHINES, pytest.mark.daily, pytest.mark.xdist_group("automation")]

PAGE = Page("operate/automation.md")
EXAMPLES = ROOT / "examples"
TOKEN = re.compile(r"weft1[a-z2-7]{60,}")
METRICS = "--metrics-addr=127.0.0.1:6782"
NO_CLOUD_INIT = {"/etc/cloud/cloud-init.disabled": ""}


class BootedHosts:
    """Boots hosts on one switch, and switches them off when the test ends."""

    def __init__(self, directory: Path, held: ExitStack) -> None:
        self._directory = directory
        self._held = held
        self._switch = held.enter_context(Switch())

    def boot(self, name: str, number: int, lower: str, files: dict[str, str]) -> Machine:
        """Boot a new host that has these files; ``number`` ends its address."""
        directory = self._directory / str(number)
        host = Machine(name, f"192.0.2.{number}", lower, directory, self._switch)
        for path, text in files.items():
            host.write(path, text)
        return self._held.enter_context(host)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[BootedHosts]:
    with ExitStack() as held:
        yield BootedHosts(tmp_path, held)


class Workstation:
    """The administrator's machine, with a copy of examples/ansible and the package."""

    def __init__(self, site: BootedHosts) -> None:
        self._site = site
        files = {f"{HOME}/{file.name}": file.read_text() for file in EXAMPLES.glob("ansible/*")}
        files[f"{HOME}/.ssh/config"] = "User admin\nStrictHostKeyChecking accept-new\n"
        self.machine = site.boot("desk", 100, roots.with_ansible(), files)
        self.machine.shell(f"ssh-keygen -q -t ed25519 -N '' -f {HOME}/.ssh/id_ed25519")
        shutil.copy(roots.package(), self.machine.path(f"{HOME}/weftnet.deb"))
        self.inventory: dict[str, Any] = yaml.safe_load(files[f"{HOME}/inventory.yaml"])["weftnet"]

    def provide(self, name: str, number: int) -> Machine:
        """Boot a host without Weftnet, with a user who may log in and use sudo."""
        key = self.machine.path(f"{HOME}/.ssh/id_ed25519.pub").read_text()
        files = {
            "/home/admin/.ssh/authorized_keys": key,
            "/etc/sudoers.d/admin": "admin ALL=NOPASSWD: ALL\n",
            **NO_CLOUD_INIT,
            "/etc/hosts": f"127.0.0.1 localhost {name}\n",
        }
        host = self._site.boot(name, number, roots.server(), files)
        host.shell("useradd admin; chown -R admin: /home/admin")
        self.inventory["hosts"][name]["ansible_host"] = host.address
        return host

    def play(self, block: int = 0) -> subprocess.CompletedProcess[str]:
        """Run one of the manual's commands, with all the details that Ansible can log."""
        (command,) = PAGE.section("Ansible").commands(block)
        self.machine.write(f"{HOME}/inventory.yaml", yaml.safe_dump({"weftnet": self.inventory}))
        done = self.machine.ask("sh", "-c", f"cd {HOME}; {command} -vvvv 2>&1", timeout_s=900)
        assert not TOKEN.search(done.stdout)
        return done

    def converge(self, block: int = 0) -> set[str]:
        """Run the playbook twice, and return the hosts that the first run has changed."""
        first = changed_hosts(self.play(block))
        assert changed_hosts(self.play(block)) == set()
        return first


def changed_hosts(done: subprocess.CompletedProcess[str]) -> set[str]:
    assert done.returncode == 0, done.stdout[-6000:]
    recap = re.findall(r"(?m)^(\w+) +: ok=\d+ +changed=(\d+)", done.stdout)
    assert len(recap) == 3
    return {host for host, count in recap if int(count)}


def query(host: Machine, *words: str) -> Any:
    return json.loads(host.run("weft", *words, "--json"))


def members(host: Machine) -> list[tuple[str, str, bool]]:
    """Return the nickname, role and reachability of each host in the member list."""
    listed = query(host, "members")["Members"]
    return sorted((each["NickName"], each["Role"], each["Reachable"]) for each in listed)


def attach(host: Machine) -> str:
    """Give the host a container, and return its address."""
    return host.shell("ip netns add c1; weft attach c1").strip()


def check_reachable(containers: dict[Machine, str]) -> None:
    for host, own in containers.items():
        for address in set(containers.values()) - {own}:
            host.run("ip", "netns", "exec", "c1", "ping", "-c", "1", "-w", "60", address)
        assert "encrypted" in host.run("weft", "status", "connections").split()


def check_upgrade(desk: Workstation, hosts: list[Machine]) -> None:
    """Upgrade to the same files under a higher version; no two hosts do so at the same time."""
    desk.machine.shell(
        f"cd {HOME}; dpkg-deb --raw-extract weftnet.deb files; "
        "sed -i 's/^Version: .*/&+next/' files/DEBIAN/control; "
        "dpkg-deb -Zzstd -z1 --build files next.deb"
    )
    desk.inventory["vars"]["weftnet_package"] = "next.deb"
    before = {host: (main_pid(host), children(host)) for host in hosts}
    assert desk.converge() == {host.name for host in hosts}
    for host, (pid, replaced) in before.items():
        assert (main_pid(host), children(host) & replaced) == (pid, set())
    times = []
    for host in hosts:
        log = host.path("/var/log/dpkg.log").read_text()
        times += re.findall(r"(?m)^(\S+ \S+) (?:upgrade|status installed) weftnet.*\+next$", log)
    assert len(times) == 2 * len(hosts)
    assert times == sorted(times)


def check_options(desk: Workstation, hosts: list[Machine]) -> None:
    """Add an option, make a mistake that stops at the first host, and remove the option."""
    variables = desk.inventory["vars"]
    variables["weftnet_options"] = [METRICS]
    assert desk.converge() == {host.name for host in hosts}
    for host in hosts:
        assert "weft_warnings" in host.run("curl", "--silent", "127.0.0.1:6782/metrics")

    before = [children(host) for host in hosts]
    variables["weftnet_options"] = ["--metrics-adr=127.0.0.1:6782"]
    failed = desk.play()
    assert failed.returncode != 0
    assert re.findall(r"(?m)^(\w+) +: .* failed=1", failed.stdout) == ["host1"]
    assert [children(host) for host in hosts] == before

    variables["weftnet_options"] = [METRICS]
    desk.inventory["hosts"]["host2"]["weftnet_options"] = []
    assert desk.converge() == {"host2"}
    assert [METRICS in query(host, "set")["Options"] for host in hosts] == [True, False, True]


def check_failed_join(desk: Workstation, admin: Machine) -> None:
    """Let the join of the new host3 fail: the log has the reason, and no valid token is left."""
    desk.inventory["hosts"]["host3"]["weftnet_options"] = ["--ipalloc-range=10.99.0.0/16"]
    failed = desk.play()
    assert failed.returncode != 0
    assert re.search(r'"msg": "weft: .*10\.99\.0\.0/16', failed.stdout)
    assert query(admin, "members")["Tokens"] == 0
    del desk.inventory["hosts"]["host3"]["weftnet_options"]


def test_the_playbook(site: BootedHosts) -> None:
    desk = Workstation(site)
    one, two, three = hosts = [desk.provide(f"host{number}", number) for number in (1, 2, 3)]
    assert desk.converge() == {"host1", "host2", "host3"}
    founded = [("host1", "admin", True), ("host2", "member", True), ("host3", "member", True)]
    assert members(one) == founded
    assert [(each["Used"], each["Uses"]) for each in query(one, "invite", "--list")] == [(2, 2)]
    containers = {host: attach(host) for host in hosts}
    check_reachable(containers)

    check_options(desk, hosts)
    check_upgrade(desk, hosts)
    assert len(query(one, "invite", "--list")) == 1

    three.power_off(patience_s=0)
    del containers[three]
    until_sync(lambda: ("host3", "member", False) in members(one), "host3 is unreachable")
    successor = desk.provide("host3", 4)
    check_failed_join(desk, one)
    assert desk.converge(block=1) == {"host1", "host3"}
    assert members(two) == [*founded, ("host3", "revoked", False)]
    assert "unreachable" not in one.run("weft", "status", "ipam")
    containers[successor] = attach(successor)
    check_reachable(containers)
    for host in containers:
        journal = host.run("journalctl", "--no-pager")
        assert "Invoked with" in journal  # where Ansible logs the arguments of its modules
        assert not TOKEN.search(journal)

    one.power_off(patience_s=0)
    reinstalled = desk.provide("host1", 5)
    refused = desk.play()
    assert refused.returncode != 0
    assert "host1 is no member" in refused.stdout
    assert not reinstalled.is_active("weft")


def install(site: BootedHosts, name: str, number: int) -> Machine:
    """Boot a host with the package."""
    return site.boot(name, number, roots.installed(roots.OLDER), {})


def test_cloud_init(site: BootedHosts) -> None:
    admin = site.boot("host1", 1, roots.server(), NO_CLOUD_INIT)
    shutil.copy(roots.package(), admin.path("/srv/weftnet.deb"))
    admin.start("python3 -m http.server --directory /srv 8000")
    admin.shell("apt-get update; apt-get install --yes /srv/weftnet.deb; weft launch --detach")
    until_sync(lambda: ":8000" in admin.run("ss", "-ltn"), "the web server")
    user_data = (EXAMPLES / "cloud-init.yaml").read_text()
    for name, value in {
        "TOKEN": follow(admin, PAGE.section("cloud-init").commands()).strip(),
        "PACKAGE_URL": f"http://{admin.address}:8000/weftnet.deb",
        "PACKAGE_SHA256": hashlib.sha256(roots.package().read_bytes()).hexdigest(),
    }.items():
        user_data = user_data.replace(name, value)
    seed = "/var/lib/cloud/seed/nocloud"
    files = {
        f"{seed}/user-data": user_data,
        f"{seed}/meta-data": "instance-id: first\nlocal-hostname: web1\n",
        f"{seed}/network-config": "config: disabled\n",
    }
    host = site.boot("image", 2, roots.server(), files)
    host.shell("cloud-init status --wait || { cat /var/log/cloud-init-output.log; exit 1; }")
    host.run("cloud-init", "schema", "--config-file", f"{seed}/user-data")
    assert members(admin) == [("host1", "admin", True), ("web1", "member", True)]
    assert not host.path("/run/weft-token").exists()
    assert not TOKEN.search(host.shell("cat /var/log/cloud-init*.log; journalctl --no-pager"))
    host.reboot()
    check_reachable({each: attach(each) for each in (admin, host)})


def test_a_backup_restores_an_admin_on_other_hardware(site: BootedHosts) -> None:
    page = PAGE.section("Backups")
    one, two = install(site, "host1", 1), install(site, "host2", 2)
    one.run("weft", "launch", "--detach", METRICS)
    two.shell(one.run("weft", "invite"))
    containers = {host: attach(host) for host in (one, two)}
    follow(one, page.commands(0))
    check_reachable(containers)
    archive = one.path(f"{HOME}/weft-backup.tar.gz")
    assert archive.stat().st_mode & 0o077 == 0
    backup, before = archive.read_bytes(), query(one, "members")
    one.power_off(patience_s=0)

    restored = install(site, "host1", 3)
    restored.path(f"{HOME}/weft-backup.tar.gz").write_bytes(backup)
    follow(restored, page.commands(1))
    check_reachable({two: containers[two], restored: attach(restored)})
    assert query(restored, "members") == before
    assert METRICS in query(restored, "set")["Options"]
    assert "unreachable" not in two.run("weft", "status", "ipam")
