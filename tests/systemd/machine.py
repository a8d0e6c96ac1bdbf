"""Harness that boots minimal Debian hosts with systemd-nspawn, and connects them by a switch.

All hosts share one read-only root directory. Each host writes to its own directory, which survives
its reboots. A host has its own network, PID and mount namespaces, and its own cgroups. The switch
is a bridge in a network namespace, which ends with the process that keeps it open.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path
from types import TracebackType
from typing import Self

import pytest

from tests.lab.cgroups import joining
from tests.waiting import until_sync
from weftnet.lab import cgroups

NEEDS_MACHINES = [
    pytest.mark.netns,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(
        shutil.which("systemd-nspawn") is None or shutil.which("debootstrap") is None,
        reason="install systemd-container and debootstrap",
    ),
]

#: The home directory, on a booted host, of the user who runs the commands.
HOME = "/root"
_GROUPS = ("/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd", "/sys/fs/cgroup")
_SWITCH = "switch0"
_REPLACED = re.compile(r"daemon: network \S+ not found|the node is replacing it")
#: Matches the status of a process whose PID is 1 in its own PID namespace.
_IS_INIT = re.compile(r"^NSpid:.*\t1$", re.MULTILINE)
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
#: Mounts that end with the shell, and then the program that becomes the shell's process.
_BOOT = """
set -e
for group in $GROUPS; do mkdir -p "$group/$ID"; echo $$ >"$group/$ID/cgroup.procs"; done
cd "$DIRECTORY"
mount -t overlay overlay -o "lowerdir=$LOWER,upperdir=upper,workdir=work" root
exec systemd-nspawn --quiet --boot --directory=root --machine="$ID" --hostname="$NAME" \\
    --system-call-filter='@keyring bpf' --capability=CAP_BPF,CAP_PERFMON $OPTIONS \\
    --register=no --keep-unit --network-bridge="$BRIDGE" --link-journal=no --console=read-only
"""
_NETWORK = """\
[Match]
Name=host0

[Network]
Address={address}/24
IPv6AcceptRA=no
"""


def _init_below(nspawn: int) -> int:
    """Return the child of systemd-nspawn that is the host's first process, or 0 if none is yet.

    The other children of systemd-nspawn only prepare the host, and may end at any moment.
    """
    for child in Path(f"/proc/{nspawn}/task/{nspawn}/children").read_text().split():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if _IS_INIT.search(Path(f"/proc/{child}/status").read_text()):
                return int(child)
    return 0


class Switch:
    """A bridge that hosts are connected to, as a context manager."""

    def __enter__(self) -> Self:
        script = f"ip link add {_SWITCH} type bridge; ip link set {_SWITCH} up; echo up; exec cat"
        self._holder = subprocess.Popen(
            ["unshare", "--net", "sh", "-ec", script],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline() == b"up\n"
        return self

    @property
    def enter(self) -> list[str]:
        """The beginning of a command line that runs next to the bridge."""
        return ["nsenter", "--target", str(self._holder.pid), "--net", "--"]

    def __exit__(self, *_: object) -> None:
        self._holder.communicate()  # its input ends


class Machine:
    """One host; ``lower`` are the layers of its root directory, the upper one first."""

    def __init__(
        self, name: str, address: str, lower: str, directory: Path, switch: Switch
    ) -> None:
        self.name = name
        self.address = address
        self.switch = switch
        self._directory = directory / name
        for part in ("upper", "work", "root"):
            (self._directory / part).mkdir(parents=True)
        groups = [group for group in _GROUPS if Path(group, "cgroup.procs").exists()]
        unique = f"{name[-2:]}-{os.getpid()}"  # other test processes have hosts of the same name
        self._group = unique
        self._environ = {
            "PATH": os.environ["PATH"],  # systemd-nspawn may be in build/bin
            "GROUPS": " ".join(groups),
            "NAME": name,
            "ID": unique,
            "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1",  # cgroup v2, as Debian boots
            "LOWER": lower,
            "DIRECTORY": str(self._directory),
            "BRIDGE": _SWITCH,
        }
        self._nspawn: subprocess.Popen[bytes] | None = None
        self._leader = 0
        self.write("/etc/hostname", f"{name}\n")
        self.set_address(address)

    def path(self, *parts: str) -> Path:
        """Return where this machine sees a file of the running host."""
        return Path(f"/proc/{self._leader}/root", *(part.lstrip("/") for part in parts))

    def write(self, path: str, text: str) -> None:
        """Write a file of the host, which may be off."""
        file = self._directory / "upper" / path.lstrip("/")
        if self._leader:
            file = self.path(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text, encoding="utf-8")

    def add_disk(self, path: str) -> None:
        """From the next boot on, give a directory a file system that overlay mounts can use."""
        disk = self._directory / "disk"
        disk.mkdir()
        self._environ["OPTIONS"] = f"--bind={disk}:{path}"

    def set_address(self, address: str) -> None:
        """Set the address from the next boot on; "" for a host that gets none."""
        text = _NETWORK.format(address=address)
        text = text if address else text.replace("Address=/24\n", "")
        self.write("/etc/systemd/network/10-host0.network", text)

    def boot(self) -> None:
        """Switch the host on, and wait until systemd has started everything."""
        cgroups.delegate()
        argv = [*self.switch.enter, "unshare", "--mount", "--propagation", "private"]
        argv += ["sh", "-c", _BOOT]
        with (self._directory / "console").open("ab") as console:
            self._nspawn = subprocess.Popen(
                argv, env=self._environ, stdin=subprocess.DEVNULL, stdout=console, stderr=console
            )

        def is_up() -> bool:
            assert self._nspawn is not None
            assert self._nspawn.poll() is None, (self._directory / "console").read_text()
            self._leader = self._leader or _init_below(self._nspawn.pid)
            return self._state() not in ("", "initializing", "starting", "offline", "unknown")

        until_sync(is_up, f"the boot of {self.name}", timeout_s=300)

    def _state(self) -> str:
        if not self._leader or not Path(f"/proc/{self._leader}/root/run/systemd/private").exists():
            return ""
        return self.ask("systemctl", "is-system-running").stdout.strip()

    def ask(self, *words: str, timeout_s: float = 300) -> subprocess.CompletedProcess[str]:
        """Run a command on the host, whatever its exit code.

        Compose is run again if it has met the replacement of a network, as the tutorial says.
        """
        done = self._ask(words, timeout_s)
        is_compose = "docker compose" in " ".join(words)
        if done.returncode and is_compose and _REPLACED.search(done.stdout + done.stderr):
            return self._ask(words, timeout_s)
        return done

    def _ask(self, words: tuple[str, ...], timeout_s: float) -> subprocess.CompletedProcess[str]:
        # With the mount option nsdelegate, a host cannot move processes from outside its own group.
        join = joining(f"{self._group}/payload/init.scope")
        return subprocess.run(
            [*join, "nsenter", "--target", str(self._leader), "--all", "--", *words],
            env={"PATH": _PATH, "HOME": HOME, "TERM": "dumb", "LANG": "C.UTF-8"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )

    def run(self, *words: str) -> str:
        """Run a command that has to succeed; return its output."""
        done = self.ask(*words)
        assert done.returncode == 0, f"{self.name}: {' '.join(words)}: {done.stdout}{done.stderr}"
        return done.stdout

    def shell(self, script: str) -> str:
        """Run a shell script that has to succeed; return its output."""
        return self.run("sh", "-ec", script)

    def start(self, script: str) -> None:
        """Start a command that stays in the foreground; it ends with the host at the latest."""
        self.run("systemd-run", "--quiet", "--collect", f"--setenv=HOME={HOME}", "sh", "-c", script)

    def is_active(self, unit: str) -> bool:
        """Whether systemd has started a unit completely."""
        return self.ask("systemctl", "is-active", "--quiet", unit).returncode == 0

    def unplug(self) -> None:
        """Take the host's port out of the switch, until the host's next boot."""
        port = f"vb-{self._group}"  # as systemd-nspawn names it
        subprocess.run([*self.switch.enter, "ip", "link", "set", port, "nomaster"], check=True)

    def power_off(self, patience_s: float = 60) -> None:
        """Shut the host down in order; after ``patience_s``, kill all its processes."""
        if self._nspawn is None:
            return
        if patience_s:
            self._nspawn.send_signal(signal.SIGTERM)
        try:
            self._nspawn.wait(patience_s)
        except subprocess.TimeoutExpired:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._leader or self._nspawn.pid, signal.SIGKILL)
            self._nspawn.wait()
        self._nspawn, self._leader = None, 0
        cgroups.remove(self._group)

    def reboot(self) -> None:
        """Shut the host down and boot it again."""
        self.power_off()
        self.boot()

    def __enter__(self) -> Self:
        self.boot()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is not None and self._leader:
            print(self.ask("journalctl", "--no-pager", "--lines=60").stdout)
        self.power_off(patience_s=0)  # a container that ignores SIGTERM would hold it up for 90 s
