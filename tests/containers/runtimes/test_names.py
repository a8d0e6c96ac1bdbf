"""Tests of resolving a name to a container: the order of the runtimes, and the error messages."""

from __future__ import annotations

import os
import pwd
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest

from tests.containers.runtimes.cri.served import FakeRuntime, hosted, status
from tests.containers.runtimes.fake_docker import docker_at
from tests.control.processes import ROOT
from weftnet.base.errors import ConfigError
from weftnet.containers.runtimes import names as containers
from weftnet.containers.runtimes.docker import User
from weftnet.containers.runtimes.names import Container, UnknownContainerError, find, look_up


def podman_at(directory: Path, known: str, error: str = "") -> Path:
    """Write a command podman that knows one container, or that fails with ``error``."""
    tool = directory / "podman"
    found = '[{"Id": "89", "State": {"Pid": 7}}]'
    tool.write_text(
        "#!/bin/sh\n"
        '[ "$1" != ps ] || exit 0\n'
        f'[ -z "{error}" ] || {{ echo "Error: {error}" >&2; exit 125; }}\n'
        f"case \"$*\" in *' {known}') echo '{found}' ;; 'container exists '*) exit 1 ;;\n"
        "*) echo 'Error: no such container' >&2; exit 125 ;; esac\n"
    )
    tool.chmod(0o755)
    return tool


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make a host without container runtimes, with their sockets and files in this directory."""
    for name in ("PODMAN_SOCKET", "DOCKER_SOCKET", "NAMED", "USERS"):
        monkeypatch.setattr(containers, name, tmp_path / name.lower())
    monkeypatch.setattr(containers, "CRI_SOCKETS", (tmp_path / "cri1", tmp_path / "cri2"))
    monkeypatch.setenv("PATH", str(tmp_path))
    for variable in (containers.CRI_VARIABLE, "DOCKER_HOST", "CONTAINER_HOST", "SUDO_UID"):
        monkeypatch.delenv(variable, raising=False)
    (tmp_path / "named").mkdir()
    return tmp_path


def asked(name: str) -> str:
    """Return the runtimes that were asked in vain, as the error names them."""
    with pytest.raises(UnknownContainerError) as caught:
        look_up(name)
    start, _, rest = str(caught.value).partition("; asked: ")
    assert start == f'container "{name}" is not known here'
    who, _, remedy = rest.partition("; name its namespace with --netns")
    assert remedy == " or a process of it with --pid"
    return who


def test_named_namespaces_and_docker(host: Path) -> None:
    (host / "named" / "blue").touch()
    assert find("blue") == Container("blue", str(host / "named" / "blue"))
    known: dict[str, Any] = {
        "web1": {"Id": "0123abcd", "State": {"Pid": os.getpid()}},
        "blue": {"Id": "99", "State": {"Pid": 1}},
        "stopped": {"Id": "4567", "State": {"Pid": 0}},
        "odd": {"Id": "89ab", "State": []},
    }
    with docker_at(host / "docker_socket", known):
        assert find("blue").ident == "blue"
        assert find("web1") == Container(
            "0123abcd",
            f"/proc/{os.getpid()}/ns/net",
            description=known["web1"],
            socket=host / "docker_socket",
        )
        for name in ("stopped", "odd"):
            assert (look_up(name).ident, look_up(name).netns) == (known[name]["Id"], "")
            with pytest.raises(ConfigError, match=f'container "{name}" is not running; start it'):
                find(name)
        assert asked("unknown") == f"ip netns, {host / 'docker_socket'}"


@pytest.mark.slow
def test_a_refusal_is_not_an_unknown_container(host: Path) -> None:
    podman, docker = host / "podman_socket", host / "docker_socket"
    error = "multiple IDs found with provided prefix: 01"
    known = {"web1": {"Id": "01", "State": {"Pid": 7}}}
    with docker_at(docker, {}, error):
        with pytest.raises(ConfigError) as caught:
            look_up("01")
        assert not isinstance(caught.value, UnknownContainerError)
        assert f'container "01" cannot be looked up: {docker} says "{error}"; ' in str(caught.value)
        with docker_at(podman, known):
            assert find("web1").ident == "01"
    with docker_at(podman, {}, error), docker_at(docker, known):
        assert find("web1").ident == "01"
    error = "cni support is not enabled in this build, only netavark"
    tool = podman_at(host, "none", error)
    with pytest.raises(ConfigError, match=f'{tool} says "Error: {error}"'):
        look_up("web1")


@pytest.mark.usefixtures("_collected")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")  # the HTTP library's
def test_sockets_without_a_server(host: Path) -> None:
    dead = host / "docker_socket"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(dead))
    assert asked("web1") == f"ip netns, {dead} (not responding)"


def test_sockets_of_the_environment(host: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own = host / "own"
    known = {"web1": {"Id": "02", "State": {"Pid": 7}}}
    theirs = {"web1": {"Id": "01", "State": {"Pid": 7}}}
    with docker_at(own, known), docker_at(host / "docker_socket", theirs):
        for variable in ("DOCKER_HOST", "CONTAINER_HOST"):
            monkeypatch.setenv(variable, f"unix://{own}")
            assert find("web1").ident == "02"
            monkeypatch.setenv(variable, "tcp://192.0.2.1:2375")  # its containers are not here
            assert find("web1").ident == "01"


@pytest.mark.parametrize("place", ["podman/podman.sock", "docker.sock"])
def test_rootless_containers_of_the_sudo_user(
    host: Path, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    nobody = pwd.getpwnam("nobody")
    path = host / "users" / str(nobody.pw_uid) / place
    path.parent.mkdir(parents=True)
    with docker_at(path, {"web1": {"Id": "01", "State": {"Pid": 7}}}):
        assert asked("web1") == "ip netns"
        monkeypatch.setenv("SUDO_UID", str(nobody.pw_uid))
        assert find("web1").ident == "01"
        monkeypatch.setenv("SUDO_UID", "nonsense")
        assert asked("web1") == "ip netns"


@pytest.mark.root
def test_rootless_podman_without_a_socket(host: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with tempfile.TemporaryDirectory() as directory:  # one that another user may enter
        home = Path(directory)
        home.chmod(0o755)
        tool = podman_at(home, "web1")
        lines = tool.read_text().splitlines()
        lines.insert(1, f'[ "$(id -u) $HOME" = "65534 {home}" ] || set -- container exists x')
        tool.write_text("\n".join(lines))
        monkeypatch.setenv("PATH", f"{home}:/usr/bin:/bin")
        user = User("nobody", 65534, 65534, home)
        monkeypatch.setattr(User, "of", lambda _: user)
        with pytest.raises(ConfigError):
            find("web1")
        (home / ".local/share/containers/storage").mkdir(parents=True)
        assert find("web1").ident == "89"


def test_podman_by_its_command(host: Path) -> None:
    tool = podman_at(host, "odd")
    assert (find("odd").ident, find("odd").netns) == ("89", "/proc/7/ns/net")
    assert asked("none") == f"ip netns, {tool}"


def test_invalid_names(host: Path) -> None:
    for name in ("", "/", "a/", "/a", "a/b/c", "ä", "a b", "a\n", "../x", "-x", "x" * 201):
        with pytest.raises(ConfigError, match="container id"):
            look_up(name)
    assert asked("default/web") == "none, as no runtime serves the CRI"


def test_pods_come_last(host: Path) -> None:
    (host / "named" / "blue").touch()
    with (
        docker_at(host / "docker_socket", {"web1": {"Id": "01", "State": {"Pid": 7}}}),
        FakeRuntime(host / "cri1", **hosted(blue="a1", web1="a2", db="a3")),
        FakeRuntime(host / "cri2", **hosted(db="b3", more="b4")),
    ):
        assert find("blue").ident == "blue"
        assert find("web1").ident == "01"
        assert find("default/web1") == Container("a2", "/run/netns/x", "default/web1")
        assert find("db") == Container("a3", "/run/netns/x", "default/db")
        assert find("more") == Container("b4", "/run/netns/x", "default/more")
        docker, first, second = (host / name for name in ("docker_socket", "cri1", "cri2"))
        assert asked("none") == f"ip netns, {docker}, {first}, {second}"
        assert asked("default/none") == f"{first}, {second}"


def test_a_failing_runtime_is_skipped_and_reported(host: Path) -> None:
    with (
        FakeRuntime(host / "cri1", ListPodSandbox=b"\xff"),
        FakeRuntime(host / "cri2", **hosted(db="b3")),
    ):
        assert find("db").ident == "b3"
        listed = f"ip netns, {host / 'cri1'} (invalid response), {host / 'cri2'}"
        assert asked("none") == listed


def test_cri_socket_of_the_environment(host: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own = host / "a place %41#1?"
    with FakeRuntime(host / "cri1", **hosted(db="b3")), FakeRuntime(own, **hosted(db="c3")):
        for endpoint in (f"unix://{own}", str(own)):
            monkeypatch.setenv(containers.CRI_VARIABLE, endpoint)
            assert find("db").ident == "c3"
    assert asked("a/b") == f"{own} (not responding)"
    for endpoint in ("tcp://127.0.0.1:1", "unix://relative", "run/x.sock", "npipe:////./pipe/x"):
        monkeypatch.setenv(containers.CRI_VARIABLE, endpoint)
        with pytest.raises(ConfigError, match=f"{containers.CRI_VARIABLE}: "):
            look_up("db")


def test_a_pod_that_does_not_run(host: Path) -> None:
    with FakeRuntime(host / "cri1", **hosted(ready=False, db="b3")):
        assert look_up("db") == Container("b3", "", "default/db")
        with pytest.raises(ConfigError, match="not running"):
            find("db")


def test_a_pod_on_the_hosts_network(host: Path) -> None:
    responses = hosted(db="b3") | {"PodSandboxStatus": status(network=2)}
    with FakeRuntime(host / "cri1", **responses), pytest.raises(ConfigError, match="host's own"):
        look_up("db")


def test_cri_dockerd_does_not_report_the_namespace(host: Path) -> None:
    responses = hosted(db="b3") | {"PodSandboxStatus": status()}
    with FakeRuntime(host / "cri1", **responses):
        with pytest.raises(ConfigError, match="does not report its network namespace"):
            look_up("db")
        with docker_at(host / "docker_socket", {"b3": {"Id": "b3", "State": {"Pid": 7}}}):
            assert find("db") == Container("b3", "/proc/7/ns/net", "default/db")


def test_runtime_output_is_validated(host: Path) -> None:
    with (
        FakeRuntime(host / "cri1", **hosted(db="../b3")),
        pytest.raises(ConfigError, match="container id"),
    ):
        find("db")
    with FakeRuntime(host / "cri1", **hosted(namespace="\x1b[2J", db="b3")):
        assert find("db").label == ""


def test_without_a_socket_nothing_heavy_is_loaded(host: Path) -> None:
    script = (
        "import sys\nfrom pathlib import Path\nfrom weftnet.containers.runtimes import names\n"
        "from weftnet.cli.main import main\nnowhere = Path(sys.argv[1])\n"
        "names.NAMED = names.PODMAN_SOCKET = names.DOCKER_SOCKET = nowhere\n"
        "names.CRI_SOCKETS = (nowhere,)\nassert main(['attach', 'web']) == 1\n"
        "heavy = [name for name in ('grpc', 'google.protobuf') if name in sys.modules]\n"
        "assert not heavy, heavy\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", script, str(host / "nowhere")],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr.startswith('weft: container "web" is not known here; asked: ip netns; ')


def test_a_container_of_docker_is_labelled_with_its_name(host):
    known = {
        "0123": {"Id": "0123abcd", "Name": "/shopfront", "State": {"Pid": 0}},
        "4567": {"Id": "4567abcd", "Name": "/\x1b[31m", "State": {"Pid": 0}},
    }
    with docker_at(host / "docker_socket", known):
        assert [look_up(ident).label for ident in known] == ["shopfront", ""]
