"""Tests that a node under systemd applies new settings by a handover, and stays a service."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.systemd.machine import NEEDS_MACHINES, Machine
from tests.systemd.streams import no_ping_lost
from tests.systemd.test_package import attach, installed_hosts, main_pid
from tests.waiting import until_sync
from weftnet.lab.host import find_pids

pytestmark = [*NEEDS_MACHINES, pytest.mark.xdist_group("changes")]

ENV_FILE = "/etc/weft/weft.env"
DROP_IN = "/run/systemd/system/weft.service.d/test.conf"
OWN_UNIT = "/etc/systemd/system/weft.service"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Machine, Machine]]:
    with installed_hosts(tmp_path_factory.mktemp("hosts")) as booted:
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
    one.shell("systemctl stop weft; systemctl start weft-control weft-router")
    try:
        one.run("systemctl", "kill", "--signal=SEGV", "weft-router")
        one.run("systemctl", "kill", "--signal=KILL", "weft-control")
        shown = ["control was killed by SIGKILL", "router was killed by SIGSEGV"]
        until_sync(lambda: sorted(restarts()[1:]) == shown, "both crashes are shown")
    finally:
        one.run("systemctl", "stop", "weft-router", "weft-control")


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
    pids = [main_pid(host) for host in hosts]
    with no_ping_lost(one, "c1", address):
        assert outcome(one, "set", "--dns-ttl", "7")["Node"] == "restarted"
        two.write(ENV_FILE, "WEAVE_MTU=1300\n")
        assert "differs from the running node in: WEAVE_MTU" in two.run("weft", "status")
        two.run("systemctl", "reload", "weft")
    assert one.run("weft", "set") == "--dns-ttl=7\n"
    assert two.run("cat", "/sys/class/net/weave/mtu") == "1300\n"
    for host, before in zip(hosts, pids, strict=True):
        pid = main_pid(host)
        assert pid not in (before, "0")
        assert "settings-not-applied" not in host.run("weft", "status")
        assert (
            len(host.run("cat", "/sys/fs/cgroup/system.slice/weft.service/cgroup.procs").split())
            == 3
        )
        assert "router ready" in host.run("systemctl", "show", "-P", "StatusText", "weft")
        assert not outcome(host, "launch", "--detach")["Changed"]
        host.run("systemctl", "reload", "weft")
        assert main_pid(host) == pid
        host.run("systemctl", "stop", "weft")
        log = host.shell(f"journalctl --sync; journalctl --unit=weft --since=@{began_s:.6f}")
        assert log.count("standing by for the node that runs here") == 1
        assert "SIGKILL" not in log
        assert "not our child" not in log
        assert host.run("systemctl", "show", "-P", "Result", "weft") == "success\n"


def test_a_failed_change_leaves_node_and_file(hosts: tuple[Machine, Machine]) -> None:
    one, _ = hosts
    address = connect(hosts)
    pid, content = main_pid(one), one.run("cat", ENV_FILE)
    with no_ping_lost(one, "c1", address):
        for option, cause in (
            ("--trusted-subnets=lan", "is not a subnet"),  # the command finds it
            ("--host=198.51.100.7", "not an address of this host"),  # the standby does
            ("--http-addr=0.0.0.0:6784", "would open the API"),  # only the new control does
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
def test_a_successor_has_the_drop_ins_and_the_watchdog(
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


@pytest.mark.daily
def test_a_unit_without_a_handover_is_restarted(hosts: tuple[Machine, Machine]) -> None:
    host, _ = hosts
    use_earlier_unit(host)
    host.shell("weft launch --detach; weft set --mtu 1300")
    assert host.run("cat", "/sys/class/net/weave/mtu") == "1300\n"
    assert host.ask("weft", "set", "--host=198.51.100.7").returncode == 1
    assert host.run("weft", "set") == "--mtu=1300\n"
    assert host.is_active("weft")


@pytest.mark.daily
def test_of_two_units_only_the_one_concerned_restarts(hosts: tuple[Machine, Machine]) -> None:
    host, _ = hosts
    host.shell("systemctl enable weft-control weft-router; weft launch --detach")
    router = main_pid(host, "weft-router")
    assert outcome(host, "set", "--dns-ttl=7")["Node"] == "restarted"
    assert host.ask("weft", "set", "--http-addr=0.0.0.0:6784").returncode == 1
    assert (host.run("weft", "set"), main_pid(host, "weft-router")) == ("--dns-ttl=7\n", router)
    host.shell(f"echo WEAVE_MTU=1300 >>{ENV_FILE}")
    assert outcome(host, "launch", "--detach")["Added"] == ["WEAVE_MTU=1300"]
    assert host.run("cat", "/sys/class/net/weave/mtu") == "1300\n"
    assert not outcome(host, "launch", "--detach")["Changed"]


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
        pid = main_pid(host)
        assert not outcome(host, "launch", "--detach")["Changed"]
    give("")
    assert host.ask("weft", "launch", "--detach").returncode == 1
    assert host.ask("systemctl", "reload", "weft").returncode == 1
    assert main_pid(host) == pid


@pytest.mark.daily
def test_a_change_waits_for_a_reload_and_keeps_an_edit(hosts: tuple[Machine, Machine]) -> None:
    _, host = hosts
    connect(hosts)
    host.write(ENV_FILE, "export WEFT_ARGS=--no-dns\n")
    host.start("systemctl reload weft")
    until_sync(host.path("/run/weave/replace.lock").exists, "the reload")
    host.start("weft set --dns-ttl=7 && touch /run/changed")
    until_sync(host.path("/etc/weft/.weft.env.staged").exists, "the second handover", timeout_s=120)
    assert "dns-ttl" not in host.run("cat", ENV_FILE), "a power cut would leave it untried"
    host.shell(f"echo '# edited' >>{ENV_FILE}")
    until_sync(host.path("/run/changed").exists, "the end of weft set")
    host.path("/run/changed").unlink()
    assert host.run("cat", ENV_FILE) == 'WEFT_ARGS="--no-dns --dns-ttl=7"\n# edited\n'
    assert host.run("weft", "set").split() == ["--no-dns", "--dns-ttl=7"]


@pytest.mark.daily
@pytest.mark.parametrize("moment", ["early", "handover"])
@pytest.mark.parametrize("stop", ["weft stop", "systemctl stop weft"])
def test_a_stop_during_a_change_holds(
    hosts: tuple[Machine, Machine], stop: str, moment: str
) -> None:
    _, host = hosts
    connect(hosts)
    (control,) = find_pids(str(host.path("/proc/1/ns/net")), "control")
    host.start("weft set --dns-ttl=7; touch /run/changed")
    until_sync(host.path("/etc/weft/.weft.env.staged").exists, "the reload")
    if moment == "handover":
        until_sync(lambda: not Path(f"/proc/{control}").exists(), "the handover")
    host.shell(stop)
    until_sync(host.path("/run/changed").exists, "the end of weft set")
    host.path("/run/changed").unlink()
    state = ("systemctl", "show", "-P", "SubState", "weft")
    until_sync(lambda: host.run(*state) in ("dead\n", "failed\n"), "the end of the unit")
    # only a reload that has not yet begun to handle signals counts as failed
    assert host.run(*state) == "dead\n" or moment == "early"
    assert not find_pids(str(host.path("/proc/1/ns/net")), "launch")


@pytest.mark.daily
@pytest.mark.parametrize("hands_over", [True, False])
def test_a_change_cancels_no_queued_stop(hosts: tuple[Machine, Machine], hands_over: bool) -> None:
    host, _ = hosts
    if not hands_over:
        use_earlier_unit(host)
    host.run("weft", "launch", "--detach")
    # as Docker's stop does, this one keeps that of weft.service waiting
    slow = ("--unit=slow", "--property=After=weft.service", "--property=KillSignal=SIGCONT")
    host.run("systemd-run", *slow, "sleep", "infinity")
    try:
        host.shell("systemctl stop --no-block slow; systemctl stop --no-block weft")
        refused = host.ask("weft", "set", "--dns-ttl=7")
    finally:
        host.run("systemctl", "kill", "slow")
    assert (refused.returncode, "has been stopped" in refused.stderr) == (1, True), refused.stderr
    until_sync(lambda: not host.is_active("weft"), "the stop")
    assert host.run("weft", "set") == ""


@pytest.mark.daily
def test_a_stop_during_a_restart_holds(hosts: tuple[Machine, Machine]) -> None:
    host, _ = hosts
    use_earlier_unit(host)
    host.run("weft", "launch", "--detach")
    slow_once = "test -e /run/starting || { touch /run/starting; sleep 60; }"
    host.write(DROP_IN, f"[Service]\nExecStartPre=+/bin/sh -c '{slow_once}'\n")
    host.run("systemctl", "daemon-reload")
    host.start("weft set --dns-ttl=7; touch /run/changed")
    until_sync(host.path("/run/starting").exists, "the restart")
    host.run("systemctl", "stop", "weft")
    until_sync(host.path("/run/changed").exists, "the end of weft set")
    host.run("rm", "/run/starting", "/run/changed")
    assert not host.is_active("weft")
    assert host.run("weft", "set") == ""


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
    pid = main_pid(host)
    host.write("/etc/weft/peers.toml", peer.format(1) + peer.format(2))
    host.run("systemctl", "reload", "weft")
    until_sync(lambda: "192.0.2.2" in host.run("weft", "status", "targets"), "the new peer")
    assert main_pid(host) == pid
    assert outcome(host, "set", "--mtu=1300")["Node"] == "restarted"
