"""Tests of the package on a minimal Debian 12 and 13, from installation over reboots to removal.

A test begins with hosts on which nothing was launched yet, and resets what it has launched.
"""

from __future__ import annotations

import base64
import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.busy_router import load_tap_queues
from tests.monitoring.programs import ALERTS, DASHBOARD
from tests.options.env_files import AWKWARD, PLAIN, TYPED, WORDS
from tests.systemd import roots
from tests.systemd.machine import NEEDS_MACHINES, Machine, Switch
from tests.systemd.streams import check_cached
from tests.tree import ROOT, tracked
from tests.waiting import until_sync
from weftnet.base.version import VERSION, described
from weftnet.lab.host import find_pids
from weftnet.options.env_file import EnvFile

pytestmark = [*NEEDS_MACHINES, pytest.mark.xdist_group("package")]

#: Services that start containers at boot. Each notes whether the node was ready before it.
_STARTERS = ("docker.service", "podman-restart.service", "kubelet.service")
_STARTER = """\
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/usr/bin/weft status
[Install]
WantedBy=multi-user.target
"""


@contextmanager
def installed_hosts(directory: Path) -> Iterator[tuple[Machine, Machine]]:
    """Boot a host with Debian 12 and one with Debian 13, both with the package."""
    with ExitStack() as held:
        switch = held.enter_context(Switch())
        one, two = (
            held.enter_context(Machine(f"h{number}", f"192.0.2.{number}", lower, directory, switch))
            for number, lower in enumerate(map(roots.installed, (roots.OLDER, roots.NEWER)), 1)
        )
        yield one, two


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Machine, Machine]]:
    with installed_hosts(tmp_path_factory.mktemp("hosts")) as booted:
        yield booted


@pytest.fixture(autouse=True)
def _after(hosts: tuple[Machine, Machine]) -> Iterator[None]:
    """Leave nothing to the next test, also after a failure."""
    yield
    for host in hosts:
        host.ask("weft", "reset", "--force", "--yes")


def attach(host: Machine, name: str) -> str:
    """Attach a container of ``ip netns``, and return its address."""
    host.shell(f"test -e /run/netns/{name} || ip netns add {name}")
    return host.run("weft", "attach", name).strip()


def traces(host: Machine) -> str:
    """List what a node makes on its host, as far as it is there."""
    return host.shell(
        "ip -o link | grep -o 'weave\\|vethwe[a-z]*' || true; "
        "nft list tables; find /run/weave /var/lib/weave -type f 2>/dev/null || true"
    )


def ends(host: Machine) -> None:
    host.run("weft", "reset", "--yes")
    assert traces(host) == ""


def check_neighbour_limits(host: Machine, command: str) -> None:
    """Check that a command raises the kernel's defaults, and leaves an operator's values.

    The real settings are this machine's own, so the host gets stand-ins.
    """
    ipv4, ipv6 = (f"/proc/sys/net/{family}/neigh" for family in ("ipv4", "ipv6"))
    for directory, limit in ((ipv4, 1024), (ipv6, 1000000)):
        host.shell(
            f"mount -t tmpfs none {directory}; mkdir {directory}/default; cd {directory}/default; "
            f"echo 512 >gc_thresh2; echo {limit} >gc_thresh3"
        )
    try:
        host.shell(command)
        found = host.shell(f"grep -h . {ipv4}/default/* {ipv6}/default/*")
    finally:
        host.run("umount", ipv4, ipv6)
    assert found.split() == ["131072", "262144", "512", "1000000"]


def test_the_package_and_its_node_raise_the_neighbour_limits(
    hosts: tuple[Machine, Machine],
) -> None:
    host, _ = hosts
    check_neighbour_limits(host, "/var/lib/dpkg/info/weftnet.postinst configure")
    # A unit has a /proc of its own, which lacks the stand-ins.
    stand_ins = "[Service]\nBindPaths=/proc/sys/net/ipv4/neigh /proc/sys/net/ipv6/neigh\n"
    host.write(override := "/run/systemd/system/weft.service.d/neigh.conf", stand_ins)
    try:
        check_neighbour_limits(host, "systemctl daemon-reload; systemctl start weft")
    finally:
        host.shell(f"systemctl stop weft; rm {override}; systemctl daemon-reload")


def test_installing_starts_nothing(hosts: tuple[Machine, Machine]) -> None:
    for host in hosts:
        assert not host.is_active("weft")
        assert traces(host) == ""
        assert host.run("systemctl", "--failed", "--plain", "--no-legend") == ""


def test_the_hosts_have_no_python(hosts: tuple[Machine, Machine]) -> None:
    assert [host.run("cat", "/etc/debian_version")[:3] for host in hosts] == ["12.", "13."]
    for host in hosts:
        assert "python" not in host.run("dpkg-query", "--show")


def test_version_maintainer_and_documents(hosts: tuple[Machine, Machine]) -> None:
    host, _ = hosts
    assert host.run("weft", "version") == f"weft {described()}\n"
    fields = host.run("dpkg-query", "--show", "--showformat=${Version} ${Maintainer}", "weftnet")
    version, _, maintainer = fields.partition(" ")
    release = re.findall(r"^\d+\.\d+\.\d+", VERSION)[0]
    for relation in (("gt", "0.4.0"), ("eq" if release == VERSION else "lt", release)):
        host.run("dpkg", "--compare-versions", version, *relation)
    builder = ["bash", "-c", "source tools/common.sh; maintainer"]
    assert f"{maintainer}\n" == subprocess.check_output(builder, cwd=ROOT, text=True)
    files = set(host.run("dpkg", "--listfiles", "weftnet").splitlines())
    documents = tracked("docs", "examples", "deploy/kubernetes", "README.md", "LICENSE")
    assert {f"/usr/share/doc/weftnet/{file.relative_to(ROOT)}" for file in documents} <= files
    for source in (ROOT / "deploy/compose/compose.yaml", ALERTS, DASHBOARD):
        assert host.run("cat", f"/usr/share/weftnet/{source.name}") == source.read_text()
    assert [file for file in files if file.endswith("/licenses/bundled/libc6-dev/copyright")]


def resolves(host: Machine, name: str, address: str) -> bool:
    """Whether the node's DNS server answers a query."""
    done = host.ask("weft", "dns-lookup", name)
    return done.stdout.split() == [address] and not done.stderr


def test_dns_is_served(hosts: tuple[Machine, Machine]) -> None:
    host, _ = hosts
    host.run("systemctl", "start", "weft")
    assert "expose --outbound-only" in host.ask("weft", "dns-lookup", "gate.weave.local").stderr
    address = host.run("weft", "expose", "-h", "gate").strip()
    until_sync(lambda: resolves(host, "gate.weave.local", address), "a DNS response")
    assert "cannot listen" not in host.run("weft", "status")
    assert host.run("systemctl", "show", "-P", "LimitNOFILESoft", "weft") == "65536\n"
    assert host.run("systemctl", "show", "-P", "CPUWeight", "weft") == "1000\n"
    ends(host)


def test_a_unit_without_the_capability_for_dns_names_it(hosts: tuple[Machine, Machine]) -> None:
    """Such as a copy of an earlier release's unit in /etc. Only binding port 53 needs it."""
    host, _ = hosts
    override = "/run/systemd/system/weft.service.d/earlier.conf"
    host.write(override, "[Service]\nCapabilityBoundingSet=~CAP_NET_BIND_SERVICE\n")
    try:
        host.shell("systemctl daemon-reload; weft launch --detach")
        address = host.run("weft", "expose", "-h", "gate.weave.local")
        until_sync(lambda: resolves(host, "gate", address.strip()), "the name")
        assert "CAP_NET_BIND_SERVICE" not in host.run("weft", "status")

        host.shell("weft stop; weft launch --detach --no-packet-filter")
        until_sync(lambda: "CAP_NET_BIND_SERVICE" in host.run("weft", "status"), "the warning")
        said = host.ask("weft", "dns-lookup", "gate.weave.local").stderr
        assert "permission denied; give the node the capability CAP_NET_BIND_SERVICE" in said
        assert "weft expose" not in said
    finally:
        host.shell(f"rm -r {Path(override).parent}; systemctl daemon-reload")


def test_an_encrypted_network_survives_reboots(hosts: tuple[Machine, Machine]) -> None:
    one, two = hosts
    for host in hosts:
        host.shell("umask 077; echo a-long-password >/etc/weft/password")
        for starter in _STARTERS:
            host.write(f"/etc/systemd/system/{starter}", _STARTER)
        host.run("systemctl", "enable", *_STARTERS)
    launch = ("weft", "launch", "--detach", "--password-file", "/etc/weft/password")
    one.run(*launch)
    two.run(*launch, one.address)
    for number in range(2):
        if number:
            for host in hosts:
                host.power_off()
            for host in hosts:
                host.boot()
                for starter in _STARTERS:
                    assert host.is_active(starter), host.run("journalctl", "-u", starter)
        address = attach(one, "c1")
        attach(two, "c2")
        two.run("ip", "netns", "exec", "c2", "ping", "-q", "-c", "3", "-W", "5", address)
        assert "encrypted" in two.run("weft", "status", "connections")
    for host in hosts:
        host.run("systemctl", "disable", *_STARTERS)
        ends(host)


@pytest.mark.daily
def test_what_the_operator_ends_stays_ended(hosts: tuple[Machine, Machine]) -> None:
    _, host = hosts
    host.run("weft", "launch", "--detach")

    killed = main_pid(host)
    host.shell(f"kill -9 {killed}")
    until_sync(lambda: main_pid(host) not in (killed, "0"), "another start")
    until_sync(lambda: host.is_active("weft"), "the node after it was killed")

    host.run("weft", "drain")
    host.run("systemctl", "restart", "weft")
    host.run("ip", "netns", "add", "c3")
    refused = host.ask("weft", "attach", "c3")
    assert refused.returncode == 1
    assert "weft drain --undo" in refused.stderr
    host.run("weft", "drain", "--undo")
    assert attach(host, "c3").startswith("10.")

    host.run("weft", "stop")
    state = ("systemctl", "show", "-P", "SubState", "weft")
    until_sync(lambda: host.run(*state).strip() in ("dead", "auto-restart"), "the end of the unit")
    assert host.run(*state) == "dead\n"

    host.run("systemctl", "start", "weft")
    ends(host)
    host.reboot()
    assert not host.is_active("weft")
    assert traces(host) == ""


def test_a_wrong_option_does_not_last(hosts: tuple[Machine, Machine]) -> None:
    _, host = hosts
    refused = host.ask("weft", "launch", "--detach", "--name", "01:00:00:00:00:01")
    assert refused.returncode == 1
    assert refused.stderr.startswith("weft: --name: 01:00:00:00:00:01 is a multicast address")
    assert host.ask("systemctl", "is-enabled", "weft").returncode != 0


def test_env_files_are_read_as_systemd_reads_them(hosts: tuple[Machine, Machine]) -> None:
    host, _ = hosts
    path = host.path("/run/sample.env")
    unit = ("systemd-run", "--quiet", "--pipe", "--property=EnvironmentFile=/run/sample.env")

    def passed(content: bytes) -> list[str]:
        """Return the words of WEFT_ARGS, as the unit of 0.6.0 passes them."""
        path.write_bytes(content)
        output = host.shell(f"{' '.join(unit)} printf '%s\\0' '$WEFT_ARGS' | base64")
        return base64.b64decode(output).decode().split("\0")[:-1]

    for content in (*PLAIN, *TYPED):
        assert (passed(content) == WORDS) == (content in PLAIN), content
        assert EnvFile(content, "").arguments == WORDS, content
    assert passed(EnvFile(b"", "").with_arguments(AWKWARD)) == AWKWARD


def test_settings_are_not_lost(hosts: tuple[Machine, Machine]) -> None:
    _, host = hosts
    file = host.path("/etc/weft/weft.env")
    host.shell("umask 077; echo password >/etc/weft/password; systemctl enable weft")
    typed = (
        b'\xef\xbb\xbfexport WEFT_ARGS="--password-file /etc/weft/password --nickname kept"\r\n'
        b"WEAVE_MTU=1300  # of the VPN\r\n"
    )
    file.write_bytes(typed)
    assert "can be guessed" in host.shell("weft launch --detach 2>&1")
    assert host.is_active("weft")
    assert "Encryption: enabled" in host.run("weft", "status")
    assert host.run("cat", "/sys/class/net/weave/mtu") == "1300\n"
    host.run("systemctl", "stop", "weft")

    refused = host.ask("weft", "launch", "--detach", "--no-dns")
    assert (refused.returncode, "this launch leaves out" in refused.stderr) == (1, True)
    refused = host.ask("weft", "launch", "--detach", "--no-stored-options", "--no-dns")
    assert refused.returncode == 1
    assert "removed: --nickname=kept" in refused.stderr
    assert "has had a password" in refused.stderr.splitlines()[-1]
    assert file.read_bytes() == typed
    host.run("systemctl", "is-enabled", "weft")

    for content, cause in (
        (b"", "has had a password"),
        (typed.decode().encode("utf-16"), "save it as UTF-8"),
    ):
        file.write_bytes(content)
        assert host.ask("systemctl", "start", "weft").returncode != 0
        assert host.run("systemctl", "show", "-P", "SubState", "weft") == "failed\n", "no restart"
        assert cause in host.shell("journalctl --sync; journalctl --unit=weft --lines=6")

    file.write_bytes(typed)
    host.run("weft", "launch", "--detach", "--no-password")
    assert "Encryption: disabled" in host.run("weft", "status")
    assert file.read_bytes() == b'WEFT_ARGS="--nickname=kept"\nWEAVE_MTU=1300  # of the VPN\r\n'
    assert not host.path("/var/lib/weave/weft-encrypted").exists()
    file.unlink()


@pytest.mark.daily
def test_a_host_without_an_address_waits_for_it(hosts: tuple[Machine, Machine]) -> None:
    one, two = hosts
    launch = ("weft", "launch", "--detach", "--no-password")
    one.run(*launch, "--nickname", "a name with 'quotes' and $")
    two.run(*launch, one.address)
    two.set_address("")
    two.reboot()
    assert two.is_active("weft")
    two.run("ip", "address", "add", f"{two.address}/24", "dev", "host0")
    connected = ("weft", "status", "connections")
    until_sync(lambda: "established" in two.run(*connected), "the connection")
    assert "a name with 'quotes' and $" in two.run(*connected)
    two.set_address(two.address)
    for host in hosts:
        ends(host)


def test_the_flow_cache_works_in_the_units_sandbox(hosts: tuple[Machine, Machine]) -> None:
    other, host = hosts
    host.run("weft", "launch", "--detach", "--no-password")
    address = attach(host, "c1").partition("/")[0]
    other.run("weft", "launch", "--detach", "--no-password", host.address)
    attach(other, "c1")
    check_cached((other, "/run/netns/c1"), (host, "/run/netns/c1"), address)
    ends(host)
    assert not host.is_active("weft")
    assert host.ask("systemctl", "is-enabled", "weft").returncode != 0


def main_pid(host: Machine) -> str:
    return host.run("systemctl", "show", "-P", "MainPID", "weft").strip()


def children(host: Machine) -> set[str]:
    """Return the PIDs of the unit's processes besides the supervisor."""
    found = host.run("cat", "/sys/fs/cgroup/system.slice/weft.service/cgroup.procs")
    return set(found.split()) - {main_pid(host)}


@pytest.mark.daily
@pytest.mark.parametrize("options", ["ro", "nr_inodes=1"], ids=["read-only", "full"])
def test_the_units_sandbox_needs_no_write(hosts: tuple[Machine, Machine], options: str) -> None:
    """Only the state directory takes writes here, so that this concerns systemd alone."""
    host, _ = hosts
    host.shell("systemctl start weft; systemctl stop weft; rmdir /var/lib/cni || true")
    host.shell(
        f"for each in /tmp /var/tmp; do mount -t tmpfs -o {options} none $each; done; "
        "mount --bind /var/lib /var/lib; mount --bind /var/lib/weave /var/lib/weave; "
        "mount -o remount,bind,ro /var/lib"
    )
    try:
        host.shell("systemctl start weft; weft status")
    finally:
        host.shell("systemctl stop weft; umount -l /tmp /var/tmp /var/lib")


@pytest.mark.daily
def test_a_node_outlives_its_files(hosts: tuple[Machine, Machine]) -> None:
    """The files vanish only for the node, as if the next release had another Python."""
    host, other = hosts
    host.run("weft", "launch", "--detach")
    supervisor = main_pid(host)
    host.run("nsenter", "-m", "-t", supervisor, "mount", "-t", "tmpfs", "none", "/usr/lib/weftnet")
    other.shell(host.run("weft", "invite"))
    host.shell("rm /var/lib/weave/weft-root-*.key")  # a reset would leave it to later tests
    attach(host, "c1")
    for command in (("network", "ls"), ("ping", "h2"), ("report",)):
        host.run("weft", *command)
    fetch = "import sys, urllib.request as web; web.urlopen(sys.argv[1], timeout=60).read()"
    for path in ("/metrics", "/ui", "/ui/page.css"):
        host.run("/usr/lib/weftnet/bin/python", "-c", fetch, f"http://127.0.0.1:6784{path}")
    run = host.run("systemctl", "show", "-P", "InvocationID", "weft").strip()
    host.run("weft", "stop")
    log = host.run("journalctl", f"_SYSTEMD_INVOCATION_ID={run}")
    assert "node ready" in log
    assert not re.search("Traceback|No module|ImportError", log), log


@pytest.mark.daily
def test_an_upgrade_whose_node_does_not_start_fails(hosts: tuple[Machine, Machine]) -> None:
    host, _ = hosts
    postinst = ("/var/lib/dpkg/info/weftnet.postinst", "configure", "0.5.0")
    host.run(*postinst)
    host.run("weft", "launch", "--detach")
    pid = main_pid(host)
    host.shell("echo 'WEFT_ARGS: --resume' >/etc/weft/weft.env")
    try:
        upgrade = host.ask(*postinst)
    finally:
        host.shell("rm /etc/weft/weft.env; systemctl reset-failed")
    assert upgrade.returncode == 1
    assert "the node has not started" in upgrade.stderr
    assert main_pid(host) == pid


def test_a_busy_router_opens_its_tap_queues(hosts: tuple[Machine, Machine]) -> None:
    other, host = hosts
    host.write("/etc/weft/weft.env", "WEFT_WORKERS=8\nWEFT_NO_PASSWORD=1\n")
    host.shell("systemctl start weft; rm /etc/weft/weft.env")
    attach(host, "c1")
    other.run("weft", "launch", "--detach", "--no-password", "--no-fastdp", host.address)
    address = attach(other, "c1").partition("/")[0]
    host.run("ip", "netns", "exec", "c1", "ping", "-q", "-c", "3", "-W", "5", address)
    (router,) = find_pids(str(host.path("/proc/1/ns/net")), "router")
    load_tap_queues(router, *(str(each.path("/run/netns/c1")) for each in (host, other)), address)
    ends(host)


def test_files_of_the_first_release(hosts: tuple[Machine, Machine]) -> None:
    """Unit, peers file and network list work as they are; tests/state has the state file."""
    released = {
        path.name: path.read_text() for path in Path(__file__).with_name("released").iterdir()
    }
    one, two = hosts
    for number, host in enumerate(hosts, 1):
        host.write("/etc/systemd/system/weft.service", released["weft.service"])
        host.write("/etc/weft/peers.toml", released["peers.toml"])
        options = f"--no-password --static /etc/weft/peers.toml --nickname {host.name}"
        host.write("/etc/weft/weft.env", f'WEFT_ARGS="{options}"\n')
        host.shell(
            f"ip address add 10.99.0.{number}/24 dev host0; ln -s /usr/bin/weft /usr/local/bin"
        )
        host.run("systemctl", "daemon-reload")
        started = host.ask("systemctl", "start", "weft")
        assert started.returncode == 0, host.run("journalctl", "--unit=weft", "--lines=20")
        host.shell(f"ip address add 10.32.9.{number}/24 dev weave")
    one.run("ping", "-c", "1", "-w", "10", "10.32.9.2")

    two.shell("weft reset --yes; systemctl start weft; weft setup-cni --wait 30; ip netns add old")
    network = json.loads(released["10-weave.conflist"])
    two.write("/run/plugin.json", json.dumps(network.pop("plugins")[0] | network))
    call = "CNI_COMMAND=ADD CNI_CONTAINERID=old CNI_NETNS=/run/netns/old CNI_IFNAME=eth0"
    (added,) = json.loads(two.shell(f"{call} /opt/cni/bin/weave-net </run/plugin.json"))["ips"]
    two.run("ping", "-c", "1", "-w", "10", added["address"].partition("/")[0])
    for host in hosts:
        ends(host)
        host.shell("rm /etc/systemd/system/weft.service /etc/weft/peers.toml /usr/local/bin/weft")
        host.run("systemctl", "daemon-reload")


def test_a_state_file_outside_of_the_units_directories_is_adopted(
    hosts: tuple[Machine, Machine],
) -> None:
    host, _ = hosts
    host.run("weft", "launch", "--detach", "--no-password")
    address = attach(host, "c1")
    host.run("weft", "hand-back", "--no-fastdp")
    volume = '/srv/a "100%" \\ volume'
    host.run("mkdir", volume)
    host.run("mv", "/var/lib/weave/weavedata.db", volume)
    script = 'cd "$0"; weft launch --detach --no-password --adopt --adopt-db weavedata.db'
    host.run("sh", "-ec", script, volume)
    assert host.run("ls", volume) == "weavedata.db.adopted\n"
    host.run("systemctl", "restart", "weft")
    assert "volume" not in host.run("systemctl", "show", "-P", "ReadWritePaths", "weft")
    assert address in host.run("weft", "ps")
    host.run("rm", "-r", volume)
    ends(host)


def test_purging_leaves_nothing(hosts: tuple[Machine, Machine]) -> None:
    host, _ = hosts
    host.run("weft", "launch", "--detach")
    host.run("weft", "setup-cni", "--wait", "30")
    host.run("weft", "expose")
    attach(host, "c1")
    host.run("apt-get", "-qq", "-y", "purge", "weftnet")
    assert traces(host) == ""
    names = "-name '*weft*' -o -name '*weave*'"
    found = host.shell(f"find / -xdev \\( {names} \\) ! -path '/var/lib/apt/*' ! -path '/proc/*'")
    assert found == ""
    assert "weft" not in host.shell("cat /etc/passwd /etc/group; systemctl list-unit-files")
