"""Tests that a node under systemd applies new settings by a handover, and stays a service."""

from __future__ import annotations

import json
import os
import shutil
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.systemd import roots
from tests.systemd.machine import NEEDS_MACHINES, Machine
from tests.systemd.streams import no_ping_lost
from tests.systemd.test_package import attach, children, installed_hosts, main_pid
from tests.waiting import until_sync
from weftnet.lab.host import find_pids
from weftnet.linux.syscalls import pidfd_open, pidfd_send_signal

pytestmark = [*NEEDS_MACHINES, pytest.mark.xdist_group("changes")]

ENV_FILE = "/etc/weft/weft.env"
DROP_IN = "/run/systemd/system/weft.service.d/test.conf"
OWN_UNIT = "/etc/systemd/system/weft.service"
REINSTALL = "dpkg --install /srv/weftnet.deb"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Machine, Machine]]:
    with installed_hosts(tmp_path_factory.mktemp("hosts")) as booted:
        for host in booted:
            shutil.copy(roots.package(), host.path("/srv/weftnet.deb"))
        yield booted


@pytest.fixture(autouse=True)
def _after(hosts: tuple[Machine, Machine]) -> Iterator[None]:
    yield
    for host in hosts:
        print(host.run("journalctl", "--lines=60"))
        host.shell(f"rm -f {ENV_FILE} {DROP_IN} {OWN_UNIT}; systemctl daemon-reload")
        host.shell("weft reset --force --yes; systemctl reset-failed")


def outcome(host: Machine, *words: str) -> dict:
    return json.loads(host.run("weft", *words, "--json"))


def use_earlier_unit(host: Machine) -> None:
    """Give a host a unit of its own, whose reload does not hand over."""
    earlier = "s|^ExecReload=.*|ExecReload=/bin/kill -HUP $MAINPID|; s|^NotifyAccess=.*||"
    host.shell(f"sed '{earlier}' /usr/lib/systemd/system/weft.service >{OWN_UNIT}")
    host.run("systemctl", "daemon-reload")


@contextmanager
def held_change(host: Machine, command: str) -> Iterator[None]:
    """Run a command as the unit "change", and keep its change from ending during the block.

    The old router is suspended, so it cannot hand over.
    """
    netns = str(host.path("/proc/1/ns/net"))
    (router,), (control,) = (find_pids(netns, role) for role in ("router", "control"))
    pidfd_send_signal(pidfd := pidfd_open(router), signal.SIGSTOP)
    try:
        host.run("systemd-run", "--quiet", "--collect", "--unit=change", "sh", "-c", command)
        until_sync(lambda: not Path(f"/proc/{control}").exists(), "the handover")
        yield
    finally:
        with suppress(ProcessLookupError):
            pidfd_send_signal(pidfd, signal.SIGCONT)
        os.close(pidfd)


def connect(hosts: tuple[Machine, Machine]) -> str:
    """Found an encrypted network with a container on each host; return the second's address."""
    one, two = hosts
    one.run("weft", "launch", "--detach")
    two.shell(one.run("weft", "invite"))
    attach(one, "c1")
    return attach(two, "c1").partition("/")[0]


@pytest.mark.daily
def test_status_shows_restarts_by_systemd_but_no_planned_ones(
    hosts: tuple[Machine, Machine],
) -> None:
    one, _ = hosts

    def restarts() -> list[str]:
        found = json.loads(one.ask("weft", "report").stdout or "{}").get("Restarts", [])
        return [f"{each['Process']} {each['Reason'].partition(',')[0]}" for each in found]

    one.run("weft", "launch", "--detach")
    one.shell("weft set --dns-ttl 7; systemctl restart weft")
    assert restarts() == []
    one.shell(f"kill -KILL {main_pid(one)}")
    until_sync(lambda: restarts() == ["node was killed by SIGKILL"], "the crash is shown")


def test_the_doctor_proves_the_network_and_finds_a_restart_loop(
    hosts: tuple[Machine, Machine],
) -> None:
    one, _ = hosts
    connect(hosts)
    one.shell("echo 1 >/proc/sys/net/ipv4/ip_forward; weft expose")
    until_sync(lambda: "reach those of h2" in one.ask("weft", "doctor").stdout, "packets pass")
    lines = one.run("weft", "doctor").splitlines()
    assert [each for each in lines if not each.startswith("ok ")] == ["all is well"]

    one.write(DROP_IN, "[Service]\nEnvironment=WEAVE_MTU=12\nRestartPreventExitStatus=\n")
    one.shell("systemctl daemon-reload; systemctl restart weft || true")
    done = one.ask("weft", "doctor")
    assert done.returncode == 1
    assert done.stdout.startswith("fail  node             weft.service has failed, or is starting")
    assert "mtu" in done.stdout.splitlines()[0].lower()


def test_options_change_without_a_lost_packet(hosts: tuple[Machine, Machine]) -> None:
    one, two = hosts
    began_s = time.time()  # the journal also has the nodes that earlier tests have killed
    address = connect(hosts)
    pids = [(main_pid(host), children(host)) for host in hosts]
    with no_ping_lost(one, "c1", address):
        assert outcome(one, "set", "--dns-ttl", "7")["Node"] == "restarted"
        two.write(ENV_FILE, "WEAVE_MTU=1300\n")
        assert "differs from the running node in: WEAVE_MTU" in two.run("weft", "status")
        two.run("systemctl", "reload", "weft")
    assert one.run("weft", "set") == "--dns-ttl=7\n"
    assert two.run("cat", "/sys/class/net/weave/mtu") == "1300\n"
    for host, (pid, before) in zip(hosts, pids, strict=True):
        after = children(host)
        assert (main_pid(host), len(after), after & before) == (pid, 2, set())
        assert "settings-not-applied" not in host.run("weft", "status")
        assert "router ready" in host.run("systemctl", "show", "-P", "StatusText", "weft")
        assert not outcome(host, "launch", "--detach")["Changed"]
        host.run("systemctl", "reload", "weft")
        assert (main_pid(host), children(host)) == (pid, after)
        host.run("systemctl", "stop", "weft")
        log = host.shell(f"journalctl --sync; journalctl --unit=weft --since=@{began_s:.6f}")
        assert log.count("replacing control and the router") == 1
        assert "SIGKILL" not in log
        assert host.run("systemctl", "show", "-P", "Result", "weft") == "success\n"


def test_a_failed_change_leaves_node_and_file(hosts: tuple[Machine, Machine]) -> None:
    one, _ = hosts
    address = connect(hosts)
    pid, content = main_pid(one), one.run("cat", ENV_FILE)
    with no_ping_lost(one, "c1", address):
        for option, cause in (
            ("--trusted-subnets=lan", "is not a subnet"),  # the new control finds it on standby
            ("--host=198.51.100.7", "not an address of this host"),  # the supervisor does
            ("--http-addr=0.0.0.0:6784", "would open the API"),  # the new control does at its start
        ):
            refused = one.ask("weft", "set", option)
            assert refused.returncode == 1
            assert cause in refused.stderr.splitlines()[-1]
            assert (main_pid(one), one.run("cat", ENV_FILE)) == (pid, content)
            assert one.is_active("weft")
            one.run("weft", "status")
        one.write(ENV_FILE, 'WEFT_ARGS="--metrics-adr :6782"\n')
        assert one.ask("systemctl", "reload", "weft").returncode != 0
        assert one.ask("weft", "launch", "--detach").returncode == 78
    assert main_pid(one) == pid


@pytest.mark.daily
@pytest.mark.parametrize(
    "line",
    [
        'WEFT_ARGS="--metrics-adr :6782"',
        "WEFT_ARGS=--proxy",
        "WEFT_ARGS=--dns-domain=..",
        "WEAVE_MTU=7",
    ],
)
def test_a_mistake_in_the_file_is_not_retried(hosts: tuple[Machine, Machine], line: str) -> None:
    host, _ = hosts
    host.write(ENV_FILE, f"{line}\n")
    assert host.ask("systemctl", "start", "weft").returncode != 0
    state = host.run("systemctl", "show", "-p", "SubState", "-p", "ExecMainStatus", "weft")
    assert set(state.split()) == {"SubState=failed", "ExecMainStatus=78"}
    assert host.ask("weft", "launch", "--detach").returncode == 78


@pytest.mark.daily
@pytest.mark.parametrize("number", [0, 1], ids=["debian-12", "debian-13"])
def test_drop_ins_and_the_watchdog_outlast_changes_and_an_upgrade(
    hosts: tuple[Machine, Machine], number: int
) -> None:
    host = hosts[number]
    host.write("/etc/weft/password", "long enough for the test\n")
    host.write(
        DROP_IN,
        "[Service]\nWatchdogSec=6\nLoadCredential=weave-password:/etc/weft/password\n"
        "ExecStart=\nExecStart=/usr/bin/weft launch --nickname own $WEFT_ARGS --no-dns\n",
    )
    host.shell("systemctl daemon-reload; weft launch --detach --dns-ttl 5")
    host.shell("weft set --dns-ttl 6; weft set --unset dns-ttl --mtu 1300")
    host.shell(REINSTALL)
    assert set(host.run("weft", "set").split()) == {"--nickname=own", "--no-dns", "--mtu=1300"}
    assert "Encryption: enabled" in host.run("weft", "status")
    pid = main_pid(host)

    def last_keep_alive_s() -> float:
        return int(host.run("systemctl", "show", "-P", "WatchdogTimestampMonotonic", "weft")) / 1e6

    begun_s = last_keep_alive_s()
    until_sync(lambda: last_keep_alive_s() > begun_s + 6, "keep-alives for a whole time-out")
    assert main_pid(host) == pid
    host.shell(f"kill -STOP {pid}")
    until_sync(lambda: main_pid(host) not in (pid, "0"), "systemd replaces the process")
    log = host.shell("journalctl --sync; journalctl --unit=weft")
    assert "most recent call first" in log
    assert "code=killed, status=14/ALRM" in log


@pytest.mark.daily
def test_a_unit_without_our_reload_is_changed_and_upgraded(hosts: tuple[Machine, Machine]) -> None:
    host, _ = hosts
    use_earlier_unit(host)
    host.run("weft", "launch", "--detach")
    pid = main_pid(host)
    host.run("weft", "set", "--mtu=1300")
    assert host.run("cat", "/sys/class/net/weave/mtu") == "1300\n"
    assert host.ask("weft", "set", "--host=198.51.100.7").returncode == 1
    before = children(host)
    host.shell(REINSTALL)
    assert host.run("weft", "set") == "--mtu=1300\n"
    assert (main_pid(host), children(host) & before) == (pid, set())


def test_an_upgrade_keeps_the_main_process_and_needs_no_tmp(hosts: tuple[Machine, Machine]) -> None:
    one, _ = hosts
    address = connect(hosts)
    pid = main_pid(one)
    one.shell("rm -rf /tmp/* /var/tmp/*")
    with no_ping_lost(one, "c1", address):
        for command in (REINSTALL, "weft set --dns-ttl=7"):
            before = children(one)
            one.shell(command)
            assert (main_pid(one), children(one) & before) == (pid, set())
    assert one.run("cat", ENV_FILE) == 'WEFT_ARGS="--dns-ttl=7"\n'
    assert "(deleted)" not in one.run("readlink", f"/proc/{pid}/exe")


@pytest.mark.daily
@pytest.mark.parametrize("module", ["weftnet/cli/launch/serving", "weftnet/control/daemon"])
def test_a_broken_release_leaves_the_node_running(
    hosts: tuple[Machine, Machine], module: str
) -> None:
    one, _ = hosts
    address = connect(hosts)
    pids = main_pid(one), children(one)
    one.shell(f"""
        cd /srv; rm -rf files; dpkg-deb --raw-extract weftnet.deb files
        cd files/usr/lib/weftnet/lib/python3.??/site-packages
        echo 'raise ImportError("a broken release")' >{module}.py
        rm -f {Path(module).parent}/__pycache__/{Path(module).name}.*
        dpkg-deb -Znone --build /srv/files /srv/broken.deb
    """)
    with no_ping_lost(one, "c1", address):
        try:
            failed = one.ask("dpkg", "--install", "/srv/broken.deb")
            assert (failed.returncode, "has not started" in failed.stderr) == (1, True)
            assert (main_pid(one), children(one)) == pids
            assert "established" in one.run("weft", "status", "connections")
        finally:
            one.shell(REINSTALL)
    assert (main_pid(one), children(one) & pids[1]) == (pids[0], set())


@pytest.mark.daily
@pytest.mark.parametrize(
    "prepare",
    [
        f"chown nobody: {ENV_FILE}",
        f"chown nobody: {ENV_FILE} /etc/weft",
        f"mv {ENV_FILE} /srv/weft.env; ln -s /srv/weft.env {ENV_FILE}",
    ],
    ids=["foreign file", "foreign directory", "symlink"],
)
def test_a_file_that_the_node_cannot_write_is_changed(
    hosts: tuple[Machine, Machine], prepare: str
) -> None:
    host, _ = hosts
    host.shell(f"umask 077; echo WEFT_ARGS=--no-dns >{ENV_FILE}; {prepare}")
    describe = f"stat -c '%F %U %a' {ENV_FILE}; stat -Lc '%U %a' {ENV_FILE}; ls -A /etc/weft"
    before = host.shell(describe)
    host.shell("systemctl start weft; weft set --dns-ttl=7")
    assert host.run("cat", ENV_FILE) == 'WEFT_ARGS="--no-dns --dns-ttl=7"\n'
    assert host.shell(describe) == before
    assert "settings-not-applied" not in host.run("weft", "status")
    host.run("systemctl", "restart", "weft")
    assert host.run("weft", "set").split() == ["--no-dns", "--dns-ttl=7"]
    host.run("chown", "root:", "/etc/weft")


@pytest.mark.daily
@pytest.mark.parametrize(
    ("command", "kill"),
    [
        ("weft set --dns-ttl=7", "change"),
        (
            f"echo WEFT_ARGS=--dns-ttl=7 >{ENV_FILE}; systemctl reload weft",
            "--kill-who=control weft",
        ),
    ],
    ids=["set", "reload"],
)
def test_a_change_outlives_its_command(
    hosts: tuple[Machine, Machine], command: str, kill: str
) -> None:
    host, _ = hosts
    host.run("weft", "launch", "--detach")
    pid, before = main_pid(host), children(host)
    with held_change(host, command):
        host.shell(f"systemctl kill --signal=KILL {kill}")
        until_sync(lambda: not host.is_active("change"), "the end of the command")
    until_sync(lambda: "--dns-ttl=7" in host.run("cat", ENV_FILE), "the stored option")
    assert not outcome(host, "set", "--dns-ttl=7")["Added"]
    after = children(host)
    assert (main_pid(host), len(after), after & before) == (pid, 2, set())
    assert host.run("weft", "set") == "--dns-ttl=7\n"
    assert host.run("systemctl", "show", "-P", "SubState", "weft") == "running\n"


@pytest.mark.parametrize("source", ["file", pytest.param("variable", marks=pytest.mark.daily)])
def test_only_a_new_password_restarts_the_node(hosts: tuple[Machine, Machine], source: str) -> None:
    host, _ = hosts

    def give(password: str) -> None:
        host.write("/etc/weft/password", password)
        option = 'WEFT_ARGS="--password-file /etc/weft/password"'
        host.write(ENV_FILE, f"{option}\n" if source == "file" else f"WEAVE_PASSWORD={password}\n")

    for password, node in (("the first one", "started"), ("the second one", "restarted")):
        give(password)
        assert outcome(host, "launch", "--detach")["Node"] == node
        pids = children(host)
        assert not outcome(host, "launch", "--detach")["Changed"]
    give("")
    assert host.ask("weft", "launch", "--detach").returncode == 1
    assert host.ask("systemctl", "reload", "weft").returncode == 1
    assert children(host) == pids


@pytest.mark.daily
def test_a_change_waits_for_a_reload_and_keeps_an_edit(hosts: tuple[Machine, Machine]) -> None:
    _, host = hosts
    host.run("weft", "launch", "--detach")
    host.write(ENV_FILE, "export WEFT_ARGS=--no-dns\n")
    with held_change(host, "systemctl reload weft"):
        host.start("weft set --dns-ttl=6 && touch /run/changed")
        until_sync(host.path("/run/weave/change.lock").exists, "the second command")
    until_sync(host.path("/run/changed").exists, "the end of weft set")
    host.path("/run/changed").unlink()
    with held_change(host, "weft set --dns-ttl=7"):
        assert "dns-ttl=6" in host.run("cat", ENV_FILE), "a power cut would leave 7 untried"
        host.shell(f"echo '# edited' >>{ENV_FILE}")
    until_sync(lambda: not host.is_active("change"), "the end of weft set")
    assert host.run("cat", ENV_FILE) == 'WEFT_ARGS="--no-dns --dns-ttl=7"\n# edited\n'
    assert host.run("weft", "set").split() == ["--no-dns", "--dns-ttl=7"]


@pytest.mark.daily
@pytest.mark.parametrize("stop", ["weft stop", "systemctl stop weft"])
def test_a_stop_during_a_change_holds(hosts: tuple[Machine, Machine], stop: str) -> None:
    _, host = hosts
    connect(hosts)
    with held_change(host, "weft set --dns-ttl=7"):
        host.shell(stop)
    until_sync(lambda: not host.is_active("change"), "the end of weft set")
    state = ("systemctl", "show", "-P", "SubState", "weft")
    until_sync(lambda: host.run(*state) in ("dead\n", "failed\n"), "the end of the unit")
    assert host.run(*state) == "dead\n"
    assert not find_pids(str(host.path("/proc/1/ns/net")), "router")
    assert host.run("weft", "set") == ""


@pytest.mark.daily
def test_a_change_cancels_no_queued_stop(hosts: tuple[Machine, Machine]) -> None:
    host, _ = hosts
    host.run("weft", "launch", "--detach")
    # as Docker's stop does, this one keeps that of weft.service waiting
    slow = ("--unit=slow", "--property=After=weft.service", "--property=KillSignal=SIGCONT")
    host.run("systemd-run", *slow, "sleep", "infinity")
    try:
        host.shell("systemctl stop --no-block slow; systemctl stop --no-block weft")
        host.run("weft", "set", "--dns-ttl=7")
        host.ask("weft", "reload")
    finally:
        host.run("systemctl", "kill", "slow")
    until_sync(lambda: not host.is_active("weft"), "the stop")
    assert host.run("weft", "set") == "--dns-ttl=7\n"


@pytest.mark.daily
def test_an_upgrade_in_a_sandbox_reaches_the_node(hosts: tuple[Machine, Machine]) -> None:
    host, _ = hosts
    host.run("weft", "launch", "--detach")
    host.write(ENV_FILE, "WEAVE_MTU=1300\n")
    host.shell("systemd-run --quiet --wait --property=PrivateTmp=yes /usr/bin/weft reload")
    assert host.run("cat", "/sys/class/net/weave/mtu") == "1300\n"


@pytest.mark.daily
def test_a_reload_rereads_the_peers_file(hosts: tuple[Machine, Machine]) -> None:
    host, _ = hosts
    peer = '[[peer]]\nname = "ce:00:00:00:00:0{0}"\nnickname = "h{0}"\naddress = "192.0.2.{0}"\n'
    host.write("/etc/weft/peers.toml", peer.format(1))
    host.run("weft", "launch", "--detach", "--no-password", "--static", "/etc/weft/peers.toml")
    pids = children(host)
    host.write("/etc/weft/peers.toml", peer.format(1) + peer.format(2))
    host.run("systemctl", "reload", "weft")
    until_sync(lambda: "192.0.2.2" in host.run("weft", "status", "targets"), "the new peer")
    assert children(host) == pids
    assert outcome(host, "set", "--mtu=1300")["Node"] == "restarted"
