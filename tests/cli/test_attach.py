"""Tests of ``weft attach``, ``detach``, ``ps``, ``audit`` and their API, with a real daemon.

The test's own network namespace acts as the host. The daemon and all commands run in it.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.cli.daemon import ALLOCATE, BRIDGE_ADDRESS, Daemon, holder, weft
from tests.containers.wires import (
    addresses_in,
    links_here,
    links_in,
    make_bridge,
    new_netns,
    responds_to_ping,
    routes_in,
)
from tests.native.namespace import in_new_netns
from tests.waiting import until_sync
from weftnet.cli.main import main
from weftnet.containers.runtimes import names

pytestmark = pytest.mark.slow


@in_new_netns
@pytest.mark.timeout(180)
def test_port_security(tmp_path: Path) -> None:
    make_bridge("weave", BRIDGE_ADDRESS)
    with new_netns() as one, Daemon(tmp_path, *ALLOCATE, "--port-security") as node:
        process = one.run(lambda: holder(one.fileno()))
        try:
            node.says("attach", "--pid", str(process.pid), "c1")
            own = ("nft", "list", "set", "bridge", "weave", "own-addresses")
            until_sync(
                lambda: "10.32.1.1" in subprocess.check_output(own, text=True), "its address"
            )
            node.says("attach", "--pid", str(process.pid), "ip:10.32.7.7/24", "c1")
            dropped = subprocess.check_output([*own[:-1], "dropped"], text=True)
            assert "elements" not in dropped, "the announcement of a further address passes"
        finally:
            process.kill()
            process.wait()


@in_new_netns
@pytest.mark.timeout(180)
def test_attach_list_and_detach(tmp_path: Path) -> None:
    make_bridge("weave", BRIDGE_ADDRESS)
    with new_netns() as one, new_netns() as other, Daemon(tmp_path) as node:
        process = one.run(lambda: holder(one.fileno()))
        second = other.run(lambda: holder(other.fileno()))
        try:
            ident = "0123456789abcdef"
            pid = ["--pid", str(process.pid)]
            assert node.says("attach", *pid, ident) == "10.32.1.1\n"
            assert "224.0.0.0/4 dev ethwe scope link" in routes_in(one)
            more = ("net:10.32.2.0/24", "192.168.7.1/24")
            assert node.says("attach", *pid, *more, ident) == "10.32.2.1 192.168.7.1\n"
            again = (*more[::-1], "net:default")
            assert node.says("attach", *pid, *again, ident) == "192.168.7.1 10.32.2.1 10.32.1.1\n"
            path = f"/proc/{second.pid}/ns/net"
            made = json.loads(
                node.says(
                    *("attach", "--netns", path, "--name", "eth7", "--no-multicast-route"),
                    *("--without-dns", "--mtu", "1300", "--json", "other-container"),
                )
            )
            assert made["Addresses"] == ["10.32.1.2/24"]
            assert (made["Interface"], made["MTU"], made["Bridge"]) == ("eth7", 1300, "weave")
            assert "224.0.0.0/4 dev eth7 scope link" not in routes_in(other)
            assert responds_to_ping(one, "10.32.1.2")
            # host, container, container
            host, first, last = node.says("ps").splitlines()
            assert host == f"weave:expose 7a:9f:eb:b6:0c:6e {BRIDGE_ADDRESS}"
            words = first.split()
            assert words[0] == "0123456789ab"
            assert words[2:] == ["10.32.1.1/24", "10.32.2.1/24", "192.168.7.1/24"]
            # a name is shown whole: only so can it be detached
            assert last == f"other-container {made['Mac']} 10.32.1.2/24"
            assert node.says("ps", "0123") == f"{first}\n"
            assert node.hints("ps", "nobody") == ("", "weft: not attached here: nobody")
            assert json.loads(node.says("ps", "--json"))[2] == made
            assert node.says("audit") == "nothing is left over\n"
            assert node.says("detach", "net:10.32.2.0/24", "0123456") == "10.32.2.1\n"
            assert addresses_in(one) == ["10.32.1.1/24", "192.168.7.1/24"]
            left = f"weft: {ident} keeps 192.168.7.1/24: weft detach --all {ident}"
            assert node.hints("detach", ident) == ("10.32.1.1\n", left)
            assert node.says("detach", "--all", ident) == "192.168.7.1\n"
            assert links_in(one) == {"lo"}
            assert node.says("detach", "--all", ident) == ""
            assert node.says("detach", "--name", "eth7", "other-container") == "10.32.1.2\n"
            assert json.loads(node.says("audit", "--json")) == {
                "Leaks": [],
                "Problems": [],
                "Unattached": [],
                "Notes": [],
            }
        finally:
            for each in (process, second):
                each.kill()
                each.wait()


@in_new_netns
@pytest.mark.timeout(120)
def test_a_named_namespace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_bridge("weave", BRIDGE_ADDRESS)
    monkeypatch.setattr(names, "NAMED", tmp_path)
    with new_netns() as one, Daemon(tmp_path) as node:
        path = f"/proc/{os.getpid()}/fd/{one.fileno()}"
        (tmp_path / "c1").symlink_to(path)
        assert node.says("attach", "c1") == "10.32.1.1\n"
        assert node.says("attach", f"--netns={path}", "net:10.32.2.0/24", "c1") == "10.32.2.1\n"
        assert {"10.32.1.1/24", "10.32.2.1/24"} <= set(addresses_in(one, "ethwe"))
        assert "/nowhere" in node.refuses("attach", "--netns", "/nowhere", "c2")


@in_new_netns
@pytest.mark.timeout(120)
def test_attach_reports_its_wait_and_the_stop_of_the_node(tmp_path: Path) -> None:
    """The second peer of the consensus never comes; the test stops the node during the wait."""
    make_bridge("weave")
    with new_netns() as one, Daemon(tmp_path, "--ipalloc-init", "consensus=2") as node:

        class Stderr(io.StringIO):
            def write(self, text: str) -> int:
                if "waiting for" in text:
                    node.process.send_signal(signal.SIGTERM)
                return super().write(text)

        path = f"/proc/{os.getpid()}/fd/{one.fileno()}"
        with contextlib.redirect_stderr(Stderr()) as stderr:
            assert main(["attach", "--netns", path, "c1", "--http-addr", str(node.api)]) == 2
        first, last = stderr.getvalue().splitlines()
        assert first.startswith("weft: waiting for ")
        assert "the node has stopped before it responded" in last


@in_new_netns
@pytest.mark.timeout(180)
def test_mistakes_are_one_line(tmp_path: Path) -> None:
    make_bridge("weave")
    with new_netns() as one, Daemon(tmp_path) as node:
        process = one.run(lambda: holder(one.fileno()))
        pid = ("--pid", str(process.pid))
        try:
            assert "has host bits set" in node.refuses("attach", *pid, "net:10.32.2.1/24", "c1")
            assert "no usable addresses" in node.refuses("attach", *pid, "net:10.32.2.0/31", "c1")
            assert "no prefix length" in node.refuses("attach", *pid, "10.32.2.1", "c1")
            assert "container id" in node.refuses("attach", *pid, "ä")
            assert "no container" in node.refuses("attach")
            assert "not a network namespace" in node.refuses("attach", "--netns", "/dev/null", "c1")
            assert "no such network namespace" in node.refuses("attach", "--netns", "/no", "c1")
            here = f"open {Path.cwd()}/no: no such"
            assert here in node.refuses("attach", "--netns", "no", "c1")
            own = "/proc/self/ns/net"
            assert "host's own" in node.refuses("attach", "--netns", own, "c1")
            assert "no such bridge" in node.refuses("attach", *pid, "--bridge", "blue", "c1")
            assert "at least 68" in node.refuses("attach", *pid, "--mtu", "67", "c1")
            assert "one of them" in node.refuses("attach", *pid, "--netns", "/x", "c1")
            assert "out of bounds" in node.refuses("attach", *pid, "net:10.99.0.0/24", "c1")
            assert links_in(one) == {"lo"}
            assert node.says("audit") == "nothing is left over\n"
            make_bridge("other", "192.168.9.1/24")
            words = ("attach", *pid, "192.168.9.9/24", "c1", "--http-addr", str(node.api))
            code, said, error = weft(*words)
            assert (code, said) == (0, "192.168.9.9\n")
            assert "overlaps with existing route 192.168.9.0/24" in error
        finally:
            process.kill()
            process.wait()


@in_new_netns
@pytest.mark.timeout(120)
def test_without_allocation(tmp_path: Path) -> None:
    make_bridge("weave")
    with new_netns() as one, Daemon(tmp_path, "--ipalloc-range", "") as node:
        process = one.run(lambda: holder(one.fileno()))
        try:
            pid = ("--pid", str(process.pid))
            assert "IP address allocation must be enabled to use 'net:'" in node.refuses(
                "attach", *pid, "c1"
            )
            assert node.says("attach", *pid, "10.2.1.1/24", "c1") == "10.2.1.1\n"
            assert node.says("detach", "c1") == "10.2.1.1\n"
        finally:
            process.kill()
            process.wait()


@in_new_netns
@pytest.mark.timeout(120)
def test_the_api(tmp_path: Path) -> None:
    make_bridge("weave")
    with new_netns() as one, Daemon(tmp_path) as node:
        process = one.run(lambda: holder(one.fileno()))
        try:
            with node.client(tcp=True) as client:
                for method, path in (("POST", "/attach/c1"), ("GET", "/attach"), ("GET", "/audit")):
                    answer = client.request(
                        method, path, content="{}" if method == "POST" else None
                    )
                    assert answer.status_code == 403
                    assert "Unix socket only" in answer.text
            with node.client() as client:
                made = client.post("/attach/c1", json={"pid": process.pid, "label": "ns/pod"})
                assert made.status_code == 200
                assert made.json()["Label"] == "ns/pod"
                taken = client.post("/attach/c2", json={"pid": process.pid})
                assert (taken.status_code, taken.text.count("\n")) == (409, 1)
                for body in (b"", b"{", b"[]", b'{"pid": "1"}', b'{"unknown": 1}', b"\xff"):
                    assert client.post("/attach/c1", content=body).status_code == 400
                assert client.post("/attach/c1", json={}).status_code == 400
                assert client.post("/attach/c1", json={"pid": -1}).status_code == 400
                assert client.post("/attach/c1", json={"netns": "no"}).status_code == 400
                gone = client.delete("/attach/c1", params={"all": "true"})
                assert gone.json() == made.json()["Addresses"]
                assert client.delete("/attach/c1").json() == []
                assert client.delete("/attach/%C3%A4").status_code == 400
                assert client.get("/audit").json()["Leaks"] == []
                assert node.says("audit") == "nothing is left over\n"
                assert client.post("/ip/somebody").status_code == 200
            (line,) = node.says("audit").splitlines()
            assert line.startswith("unattached: 10.32.")
        finally:
            process.kill()
            process.wait()


@in_new_netns
@pytest.mark.timeout(180)
def test_killed_and_started_again(tmp_path: Path) -> None:
    make_bridge("weave", BRIDGE_ADDRESS)
    with new_netns() as one, new_netns() as other:
        process = one.run(lambda: holder(one.fileno()))
        second = other.run(lambda: holder(other.fileno()))
        try:
            with Daemon(tmp_path) as node:
                node.says("attach", "--pid", str(process.pid), "c1")
                node.says("attach", "--pid", str(second.pid), "c2")
                before = node.says("ps")
                node.signal(signal.SIGKILL)
                node.wait()
            second.kill()
            second.wait()
            other.close()
            with Daemon(tmp_path) as node:
                # the other's interface may be there for a moment longer than its namespace
                left = node.says("ps").splitlines()
                assert left[:2] == before.splitlines()[:2]
                assert "weave:expose" in left[0]
                assert node.says("detach", "--all", "c2") in ("", "10.32.1.2\n")
                assert node.says("audit") == "nothing is left over\n"
                assert responds_to_ping(one, "10.32.1.254")
        finally:
            for each in (process, second):
                each.kill()
                each.wait()


def test_commands_without_a_daemon(tmp_path: Path) -> None:
    nowhere = str(tmp_path / "weave.sock")
    for words in (("ps",), ("audit",), ("detach", "c1"), ("attach", "--pid", "1", "c1")):
        code, _, error = weft(*words, "--http-addr", nowhere)
        assert code == 1
        assert "no node is running on this host" in error


@in_new_netns
def test_bridge_type_and_attach_bridge() -> None:
    code, said, error = weft("bridge-type")
    assert (code, said) == (1, "")
    assert error.startswith("weft: use weave: no such bridge; weft launch creates it")
    make_bridge("weave", "10.32.0.1/16")
    assert weft("bridge-type") == (0, "bridge\n", "")
    code, _, error = weft("attach-bridge")
    assert code == 1
    assert "docker0" in error
    make_bridge("docker0", "172.17.0.1/16")
    for _ in range(2):
        assert weft("attach-bridge", "docker0") == (0, "", "")
    assert "vethwebldocker0" in links_here()
    assert "makes a loop" in weft("attach-bridge", "--weave-bridge", "docker0", "weave")[2]
    make_bridge("weave2", "10.33.0.1/16")
    code, _, error = weft("attach-bridge", "--weave-bridge", "weave2", "docker0")
    assert code == 1
    assert "vethwebldocker0 joins it to another network" in error
    assert weft("attach-bridge", "docker0") == (0, "", "")
