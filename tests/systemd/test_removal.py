"""Tests that removing an installation stops only its own node, which only a purge deletes."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import releases
from tests.systemd import roots
from tests.systemd.machine import NEEDS_MACHINES, Machine, Switch
from tests.systemd.test_package import attach, traces
from tests.systemd.test_upgrade import PROGRAMS, two_hosts
from tests.waiting import until_sync

pytestmark = [*NEEDS_MACHINES, pytest.mark.daily, pytest.mark.xdist_group("removal")]

_INSTALL = "dpkg --force-unsafe-io --install /srv/new.deb"
_PURGE = "dpkg --purge weftnet 2>&1"
_ARCHIVE = "PREFIX=/opt/weft /srv/weftnet-*/install.sh"
_WEAVE_NETS_LIST = {
    "cniVersion": "0.3.0",
    "name": "weave",
    "plugins": [
        {"name": "weave", "type": "weave-net", "hairpinMode": True},
        {"type": "portmap", "capabilities": {"portMappings": True}, "snat": True},
    ],
}
_WEAVE_NETS_FILES = """
ip link add weave type bridge
ip link add vethwepl1 master weave type veth peer name ethwe
mkdir -p /opt/cni/bin /var/lib/weave /run/weave
touch /opt/cni/bin/weave-plugin-2.8.1 /var/lib/weave/weave-netdata.db /run/weave/weave.sock
ln -s weave-plugin-2.8.1 /opt/cni/bin/weave-net
"""
#: Listens as Weave Net's router does, and records each request that would change it.
_WEAVE_NETS_ROUTER = """
import http.server, socket
class Api(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"owned": null}' if self.path == "/ip" else b"Version: 2.8.1")
    def do_DELETE(self):
        print(self.command, self.path, file=open("/run/changes", "a"))
        self.do_GET()
    do_POST = do_DELETE
mesh = socket.create_server(("", 6783))
http.server.HTTPServer(("127.0.0.1", 6784), Api).serve_forever()
"""
#: What a running node makes or removes by itself: the rules for DNS, a probe, unfinished files.
_TRANSIENT = re.compile(r"weave_dns|vethwe-vt|/\.")
#: A copy of the host's root in /mnt/root, which shares the kernel's file systems and /run.
_CHROOT = """
mount -t tmpfs none /mnt; mkdir /mnt/upper /mnt/work /mnt/root
mount -t overlay none -o lowerdir=/,upperdir=/mnt/upper,workdir=/mnt/work /mnt/root
for each in proc sys dev run; do mount --rbind /$each /mnt/root/$each; done
"""


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Machine]:
    """Boot a host with the package, on which no node has run."""
    lower = roots.with_programs(PROGRAMS)
    with Switch() as switch, Machine("h1", "192.0.2.1", lower, tmp_path, switch) as machine:
        shutil.copy(roots.package(), machine.path("/srv/new.deb"))
        machine.shell(_INSTALL)
        yield machine


def unpack_archive(host: Machine) -> None:
    shutil.copy(roots.package("archive"), host.path("/srv"))
    host.shell("tar -C /srv -xf /srv/*.tar.gz")


def network(host: Machine) -> set[str]:
    """List the links, tables and files that a network has on the host."""
    listing = host.shell(
        "ls /sys/class/net; nft list tables; "
        "find /etc/weft /etc/cni /opt/cni /var/lib/weave /run/weave ! -type d 2>/dev/null || true"
    )
    return {line for line in listing.splitlines() if not _TRANSIENT.search(line)}


def start_node(host: Machine, weft: str, options: str = "") -> None:
    """Start a node without the package's unit, and give it an address and CNI files."""
    host.shell(f"umask 077; echo {'long' * 9} >/etc/weft/password")
    host.run("systemd-run", "--unit=other", *f"{weft} launch {options}".split())
    host.shell("/usr/bin/weft setup-cni --wait 120; /usr/bin/weft expose")


def check_spared(host: Machine, owner: str) -> None:
    """Purge the package next to the node of :func:`start_node`, running and then stopped."""
    for step in ("systemctl is-active other", "systemctl stop other; rm /run/weave/launch.lock"):
        host.shell(step)
        before = network(host)
        assert f"since it belongs to {owner}" in host.shell(_PURGE)
        assert before - network(host) == set()
        host.shell(_INSTALL)


def test_weave_net_stays(host: Machine) -> None:
    host.shell(_WEAVE_NETS_FILES)
    host.write("/etc/cni/net.d/10-weave.conflist", json.dumps(_WEAVE_NETS_LIST))
    host.write("/run/router.py", _WEAVE_NETS_ROUTER)
    host.run("systemd-run", "--unit=router", "python3", "/run/router.py")
    until_sync(lambda: ":6784" in host.run("ss", "-ltn"), "Weave Net's API")
    before = network(host)

    for command, reason in (
        ("reset --yes", "holds TCP port 6783"),
        ("reset --yes --force --kubernetes", "holds TCP port 6783"),
        ("reset --yes --force --weave-bridge other", "holds TCP port 6784"),
        ("drain --force", "is not that of a Weftnet node"),
    ):
        refused = host.ask("weft", *command.split())
        assert (refused.returncode, reason in refused.stderr) == (1, True), refused.stderr
    host.run("weft", "setup-cni", "--uninstall")
    assert network(host) == before

    for step in ("true", "systemctl stop router"):
        assert host.ask("weft", "launch").returncode == 1, "the port is in use"
        host.shell(step)
        host.shell(_PURGE)
        assert network(host) == before
        host.shell(_INSTALL)
    assert not host.path("/run/changes").exists()


def test_the_node_of_another_prefix_stays(host: Machine) -> None:
    unpack_archive(host)
    host.shell(_ARCHIVE)
    start_node(host, "/opt/weft/bin/weft")
    check_spared(host, "the installation in /opt/weft/lib/weftnet")


def test_the_node_of_a_container_stays(host: Machine) -> None:
    """It has the same paths as the package, in a root of its own."""
    host.shell(
        f"mkdir -p /var/lib/weave; {_CHROOT} mkdir /mnt/root/host; mount --bind / /mnt/root/host; "
        "mount --bind /var/lib/weave /mnt/root/var/lib/weave; "
        "cp -a /usr/lib/weftnet /mnt; mount --bind /mnt/weftnet /mnt/root/usr/lib/weftnet"
    )
    start_node(host, "chroot /mnt/root /usr/lib/weftnet/bin/weft", "--host-root /host")
    check_spared(host, "a container or pod")


def test_the_packages_node_outlives_a_chroot_and_an_archive(host: Machine) -> None:
    unpack_archive(host)
    host.shell(f"weft launch --detach; weft setup-cni --wait 120; {_ARCHIVE}")
    attach(host, "c1")
    unit = ("systemctl", "show", "--property=MainPID,UnitFileState", "weft")
    before, service = network(host), host.run(*unit)

    host.shell(_CHROOT)
    assert "this is a chroot" in host.shell(f"chroot /mnt/root {_PURGE}")
    host.run("chroot", "/mnt/root", "sh", "-c", f"{_ARCHIVE} uninstall")
    assert (before - network(host), host.run(*unit)) == (set(), service)

    assert "the installation in /usr/lib/weftnet" in host.shell(f"{_ARCHIVE} uninstall 2>&1")
    assert (before - network(host), host.run(*unit)) == (set(), service)


def test_a_removed_member_returns(tmp_path: Path) -> None:
    with two_hosts(tmp_path, roots.package()) as hosts:
        admin, member = hosts
        install = "dpkg --force-unsafe-io --install /srv/*.deb"
        admin.shell(f"{install}; weft launch --detach --dns-ttl 7")
        member.shell(f"{install}; {admin.run('weft', 'invite')}")
        near, far = attach(admin, "c1"), attach(member, "c2")
        attach(admin, "c3")
        keys = "cat /var/lib/weave/weft-host.key /etc/weft/*"
        for host in hosts:
            before = host.shell(keys)
            assert "'weft reset' before the removal" in host.shell("dpkg --remove weftnet 2>&1")
            assert host.shell("find /etc/systemd -name '*weft*'; ss -Hltn sport 6783") == ""
            admin.run("ip", "netns", "exec", "c3", "ping", "-c", "1", "-w", "5", near)
            host.shell(f"{install}; weft launch --detach")
            assert host.shell(keys) == before
            admin.run("ip", "netns", "exec", "c1", "ping", "-c", "1", "-w", "60", far)
        admin.run("weft", "invite")


@pytest.mark.parametrize("options", ["", "--weave-bridge own"])
def test_a_later_purge_deletes_its_own_stopped_node(host: Machine, options: str) -> None:
    host.shell(f"weft launch --detach {options}; weft setup-cni --wait 120")
    attach(host, "c1")
    host.shell("weft stop; dpkg --remove weftnet")
    assert host.path("/etc/cni/net.d/10-weave.conflist").exists()
    assert "key and state are deleted" in host.shell(_PURGE)
    assert traces(host) == ""
    assert not host.path("/sys/class/net/own").exists()
    assert host.shell("find /etc /opt /var/lib -name '*weft*' -o -name '*weave*'") == ""


def test_a_purge_spares_a_state_that_was_used_after_the_removal(host: Machine) -> None:
    unpack_archive(host)
    host.shell("weft launch --detach; dpkg --remove weftnet")
    host.shell("weft=$(echo /srv/weftnet-*/bin/weft); $weft launch --detach; $weft stop")
    host.shell("rm /run/weave/launch.lock")  # as after a reboot
    before = network(host)
    assert "stay, since" in host.shell(_PURGE)
    assert network(host) == before


def test_the_script_keeps_the_node_of_0_6_0(host: Machine) -> None:
    """That release's ``weft host-uninstall`` would reset the node."""
    unpack_archive(host)
    shutil.copy(releases.packaged(releases.PREVIOUS), host.path("/srv/old.deb"))
    host.shell("dpkg --force-unsafe-io --install /srv/old.deb; weft launch --detach")
    address = attach(host, "c1")
    host.shell("PREFIX=/usr /srv/weftnet-*/install.sh uninstall")
    assert host.shell("find /etc/systemd -name '*weft*'; ss -Hltn sport 6783") == ""
    host.shell("/srv/weftnet-*/install.sh; weft launch --detach")
    assert address in host.run("weft", "ps")


def test_the_command_is_a_file_that_ignores_pythons_variables(host: Machine) -> None:
    unpack_archive(host)
    host.shell(_ARCHIVE)
    host.write("/srv/modules/anyio.py", "raise SystemExit('not ours')")
    variables = ("PYTHONPATH=/srv/modules", "PYTHONHOME=/srv")
    for program in ("/usr/bin/weft", "/opt/weft/bin/weft", "/srv/weftnet-*/bin/weft"):
        host.shell(f"test ! -L {program}; {' '.join(variables)} {program} launch --help")
    settings = "".join(f"Environment={each}\n" for each in variables)
    host.write("/run/systemd/system/weft.service.d/python.conf", f"[Service]\n{settings}")
    host.shell("systemctl daemon-reload; systemctl start weft; weft status")
