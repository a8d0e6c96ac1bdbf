"""A minimal container runtime for tests: it calls the CNI plugins and inspects what they created.

The plugins, the CNI service and the network namespaces are real. Only address allocation is
simulated; see ``tests/cni/calls/serve.py``.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from tests.control.processes import ROOT

STUB = ROOT / "cni" / "stub" / "weft-cni"
NAMES = ("weave-net", "weave-ipam", "weft-host-local")
REFERENCE = Path("/usr/lib/cni")
_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class Outcome:
    """The result of a plugin's call."""

    status: int
    stdout: bytes
    stderr: str

    @property
    def result(self) -> dict[str, Any]:
        """The result of a call that succeeded."""
        assert self.status == 0, (self.stdout, self.stderr)
        shape: dict[str, Any] = json.loads(self.stdout)
        return shape

    @property
    def error(self) -> dict[str, Any]:
        """The error object of a call that failed."""
        self.assert_failed()
        shape: dict[str, Any] = json.loads(self.stdout)
        return shape

    @property
    def code(self) -> int:
        """The code of the error."""
        return int(self.error["code"])

    def assert_failed(self) -> None:
        """Check that the call failed and printed a CNI error object."""
        assert self.status != 0, self.stdout
        assert set(json.loads(self.stdout)) <= {"cniVersion", "code", "msg", "details"}

    def assert_empty(self) -> None:
        """Check that the call succeeded without output."""
        assert (self.status, self.stdout) == (0, b""), (self.stdout, self.stderr)

    nothing = assert_empty  # the earlier name, for scripts outside of this repository


class Pod:
    """A network namespace without a name, held by a descriptor of ours."""

    def __init__(self, container: str) -> None:
        self.container = container
        self.fd = -1
        maker = threading.Thread(target=self._make)
        maker.start()
        maker.join()
        assert self.fd >= 0, "no privilege for network namespaces"

    def _make(self) -> None:
        if _libc.unshare(_CLONE_NEWNET) == 0:
            self.fd = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)

    @property
    def netns(self) -> str:
        """A path to it for other processes."""
        return f"/proc/{os.getpid()}/fd/{self.fd}"

    def run(self, *argv: str, check: bool = True) -> str:
        """Output of a command in it."""
        return inside(self.netns, *argv, check=check)

    def links(self) -> set[str]:
        """Names of its interfaces."""
        return {one["ifname"] for one in json.loads(self.run("ip", "-j", "link"))}

    def addresses(self, ifname: str = "eth0") -> list[str]:
        """Return the IPv4 addresses of an interface of the pod."""
        (shown,) = json.loads(self.run("ip", "-j", "-4", "addr", "show", "dev", ifname))
        return [f"{one['local']}/{one['prefixlen']}" for one in shown.get("addr_info", [])]

    def routes(self) -> dict[str, str]:
        """Destination → gateway, empty for none."""
        shown = json.loads(self.run("ip", "-j", "-4", "route"))
        return {one["dst"]: one.get("gateway", "") for one in shown}

    def close(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


def inside(netns: str, *argv: str, check: bool = True) -> str:
    """Output of a command in a network namespace."""
    done = subprocess.run(
        ["nsenter", f"--net={netns}", *argv],
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )
    assert not check or done.returncode == 0, (argv, done.stdout, done.stderr)
    return done.stdout


class RealCniService:
    """The service in a namespace of its own with a bridge, and the executables that reach it."""

    def __init__(self, directory: Path, *ranges: str) -> None:
        self.directory = directory
        self._ranges = ranges
        self.process: subprocess.Popen[str] | None = None
        self._stderr = (directory / "stderr").open("w+")
        self.host = Pod("host")
        self.bins = directory / "bin"
        self.bins.mkdir()
        shutil.copy(STUB, self.bins / "weft-cni")
        for name in NAMES:
            (self.bins / name).symlink_to("weft-cni")
        self.pods: list[Pod] = []

    def bridge(self, name: str = "weave", address: str = "", mtu: int = 1376) -> None:
        """Make a bridge on the host."""
        host = self.host.run
        mac = f"0a:00:00:00:00:{len(name):02x}"  # else it follows that of the first port
        host("ip", "link", "add", name, "address", mac, "type", "bridge")
        host("ip", "link", "set", name, "mtu", str(mtu), "up")  # kept when ports come and go
        if address:
            host("ip", "addr", "add", address, "dev", name)

    def start(self) -> None:
        """Start the service and wait until it serves."""
        argv = [sys.executable, "-m", "tests.cni.calls.serve", str(self.directory), *self._ranges]
        self.process = subprocess.Popen(
            ["nsenter", f"--net={self.host.netns}", *argv],
            env=os.environ | {"PYTHONPATH": str(ROOT)},
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=self._stderr,
            text=True,
        )
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == "ready\n", self.log()

    def log(self) -> str:
        """Return the log of the service."""
        return (self.directory / "stderr").read_text()

    def stop(self, signum: int = signal.SIGKILL) -> None:
        """End the service."""
        if self.process is not None:
            self.process.send_signal(signum)
            self.process.wait(15)
            assert self.process.stdout is not None
            self.process.stdout.close()
            self.process = None

    def pod(self, container: str) -> Pod:
        """Make a namespace for a new container."""
        pod = Pod(container)
        self.pods.append(pod)
        return pod

    def config(self, **keys: Any) -> dict[str, Any]:
        """Return a network's configuration; a key with the value None is left out."""
        made = {
            "cniVersion": "1.0.0",
            "name": "weave",
            "type": "weave-net",
            "routerSocket": str(self.directory / "cni.sock"),
            "pendingDir": str(self.pending),
            **keys,
        }
        return {key: value for key, value in made.items() if value is not None}

    @property
    def pending(self) -> Path:
        """Where releases wait."""
        return self.directory / "state" / "pending-del"

    def records(self) -> list[str]:
        """Return the names of all address records, and the containers of all attachments."""
        directory = self.directory / "state" / "cni"
        found = sorted(path.name for path in directory.iterdir()) if directory.exists() else []
        return found + [str(row["container"]) for row in self.attachments()]

    def attachments(self) -> list[dict[str, Any]]:
        """Read the records of attachments from a copy of the state file."""
        path = self.directory / "weft-data.db"
        copy = self.directory / "copy"
        copy.mkdir(exist_ok=True)
        for file in self.directory.glob("weft-data.db*"):
            shutil.copy(file, copy)
        with contextlib.closing(sqlite3.connect(copy / path.name)) as connection:
            connection.row_factory = sqlite3.Row
            return [dict(row) for row in connection.execute("SELECT * FROM attachment")]

    def allocations(self) -> dict[str, list[str]]:
        """Return the addresses of each container."""
        path = self.directory / "allocations.json"
        return json.loads(path.read_text()) if path.exists() else {}

    def call(
        self,
        command: str,
        config: Mapping[str, Any] | bytes | None = None,
        pod: Pod | None = None,
        *,
        ifname: str = "eth0",
        plugin: str | None = None,
        path: str | None = None,
        **variables: str | None,
    ) -> Outcome:
        """Call a plugin as a runtime does. Variables that are None are left out."""
        given = self.config() if config is None else config
        stdin = given if isinstance(given, bytes) else json.dumps(given).encode()
        name = plugin or (str(given["type"]) if isinstance(given, Mapping) else "weave-net")
        environment: dict[str, str | None] = {
            "PATH": os.environ["PATH"],
            "CNI_COMMAND": command,
            "CNI_PATH": f"{self.bins}:{REFERENCE}" if path is None else path,
            "CNI_IFNAME": ifname,
        }
        if pod is not None:
            environment |= {"CNI_CONTAINERID": pod.container, "CNI_NETNS": pod.netns}
        environment |= variables
        return run_plugin(self.executable(name), stdin, environment, self.host.netns)

    def add(
        self, pod: Pod, config: Mapping[str, Any] | None = None, **options: Any
    ) -> dict[str, Any]:
        """Call ADD, check that it succeeds, and return its result. ``options`` go to ``call``."""
        return self.call("ADD", config, pod, **options).result

    def delete(self, pod: Pod, config: Mapping[str, Any] | None = None, **options: Any) -> None:
        """Call DEL, and check that it succeeds without output. ``options`` go to ``call``."""
        self.call("DEL", config, pod, **options).assert_empty()

    def executable(self, name: str) -> Path:
        """Return the path of the plugin: ours if there is one, else the reference plugin."""
        ours = self.bins / name
        return ours if ours.exists() else REFERENCE / name

    def host_links(self) -> list[str]:
        """Ports of bridges on the host."""
        shown = json.loads(self.host.run("ip", "-j", "link"))
        return [one["ifname"] for one in shown if one.get("master")]

    def audit(self) -> None:
        """Nothing of any container is left."""
        assert self.host_links() == []
        # tests of host-local alone leave their directories to pytest
        spared = ("weave-expose", ".lent")
        assert [name for name in self.records() if not any(one in name for one in spared)] == []
        assert [one for one in self.allocations() if not one.startswith("weave:expose")] == []
        assert not self.pending.exists() or list(self.pending.iterdir()) == []

    def reset(self) -> None:
        """Remove everything that a test has left."""
        self.stop()
        for link in self.host_links():
            self.host.run("ip", "link", "del", link, check=False)
        shutil.rmtree(self.directory / "state", ignore_errors=True)
        for file in (*self.directory.glob("weft-*"), self.directory / "allocations.json"):
            file.unlink(missing_ok=True)
        self.start()

    def close(self) -> None:
        self.stop()
        self._stderr.close()
        for pod in (*self.pods, self.host):
            pod.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def run_plugin(
    path: Path, stdin: bytes, environment: Mapping[str, str | None], netns: str
) -> Outcome:
    """Run a plugin's executable on a host."""
    done = subprocess.run(
        ["nsenter", f"--net={netns}", str(path)],
        input=stdin,
        env={key: value for key, value in environment.items() if value is not None},
        capture_output=True,
        check=False,
        timeout=60,
    )
    return Outcome(done.returncode, done.stdout, done.stderr.decode())


@contextlib.contextmanager
def running(directory: Path, *ranges: str, address: str = "") -> Iterator[RealCniService]:
    """Start a node with its bridge and its service."""
    with RealCniService(directory, *ranges) as node:
        node.bridge(address=address)
        node.start()
        yield node
