"""Controls a node's systemd unit, which ``weft launch --detach`` starts and ``reset`` disables.

A command in another network namespace, such as that of a lab, never touches the host's unit.
"""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError, StartRefusedError
from weftnet.linux import uapi
from weftnet.linux.syscalls import setns

UNIT: Final = "weft.service"
#: The prefix of a warning. :func:`find_reason` skips such lines in the log of a failed start.
WARNING: Final = "warning: "
#: Maximum age of a journal entry that explains a failure. An older one may belong to an
#: earlier failure.
_RECENT_S: Final = 60.0
_BOOTED: Final = Path("/run/systemd/system")


def exists() -> bool:
    """Return whether this host's systemd can run a node."""
    return _manages_us() and _succeeds("cat", UNIT)


def runs(pid: int) -> bool:
    """Return whether the process is the node of the unit. 0 is one of another pid namespace."""
    return pid != 0 and _manages_us() and _property("MainPID") == str(pid)


def is_started(unit: str) -> bool:
    """Return whether a unit of this host runs, or systemd is trying to start it."""
    return _manages_us() and systemctl("is-active", unit).stdout.startswith(("activ", "reloading"))


def failure() -> str | None:
    """Return the reason why the unit has failed or keeps restarting.

    Returns "" if the node has logged no reason, and None if the unit has not failed.
    """
    state = _property("ActiveState") if _manages_us() else ""
    # A stop that interrupts a start also leaves the unit "failed". A unit with Restart= stays in
    # that state only after such a stop, or after the node has refused to start.
    if state == "failed" and _property("Restart") in ("on-failure", "always"):
        state = state if _property("ExecMainStatus") == str(StartRefusedError.exit_code) else ""
    if state in ("activating", "failed"):
        return find_reason(_journal(time.time() - _RECENT_S))
    return None


def start() -> None:
    """Start the unit, and return when the node is ready.

    Raises:
        ConfigError: the node does not start; the unit is stopped again.
    """
    try:
        _succeeds("reset-failed", UNIT)
        # Use "restart", because "start" would join a start in progress that has the old options.
        _run_job("restart")
    except BaseException:
        _succeeds("stop", UNIT)
        raise


def hands_over() -> bool:
    """Return whether a reload of the unit runs ``weft reload``. A user's own unit may not."""
    return "weft reload" in _property("ExecReload")


def reload() -> None:
    """Reload the unit, or restart it if that is its only way to a new release.

    Raises:
        ConfigError: the job has failed; the message is the reason that the node has logged.
    """
    # In the job mode "fail", systemd refuses the job while a stop of the unit is queued.
    _run_job("reload" if hands_over() else "try-restart", "--job-mode=fail")


def _run_job(verb: str, *options: str) -> None:
    begun_s = time.time()
    if not _succeeds(verb, *options, UNIT):
        fallback = f"the {verb} of {UNIT} has failed; see journalctl --unit {UNIT}"
        raise ConfigError(find_reason(_journal(begun_s)) or fallback)


@contextmanager
def writing_to(directory: Path | None) -> Iterator[None]:
    """Let the unit write to a directory if it starts in the block. Raises ConfigError."""
    if directory is None or not str(directory).isprintable():
        yield
        return
    quoted = re.sub(r'["\\]', r"\\\g<0>", str(directory)).replace("%", "%%")
    path = _BOOTED / f"{UNIT}.d" / "weft-launch.conf"
    try:
        try:
            path.parent.mkdir(exist_ok=True)
            path.write_text(f'[Service]\nReadWritePaths="-{quoted}"\n', "utf-8")
        except OSError as err:
            raise ConfigError(f"cannot write {path}: {err.strerror}") from err
        _succeeds("daemon-reload")
        yield
    finally:
        with suppress(OSError):
            path.unlink()
            path.parent.rmdir()
        _succeeds("daemon-reload")


def enable() -> bool:
    """Enable the unit at boot, if there is one; return True if it was not enabled before.

    Raises:
        ConfigError: systemd refuses.
    """
    if not exists() or _succeeds("is-enabled", UNIT):
        return False
    if not _succeeds("enable", UNIT):
        raise ConfigError(
            f"the node runs, but cannot be enabled at boot; try systemctl enable {UNIT}"
        )
    return True


def disable() -> None:
    """Stop the service and keep it from starting at the next boot, if this host has one."""
    if _manages_us():
        _succeeds("disable", "--now", UNIT)


def find_reason(log: str) -> str:
    """Return the error that a node logged before it exited; "" if there is none."""
    lines = [line.removeprefix("weft: ") for line in log.splitlines() if line.startswith("weft: ")]
    return next((line for line in reversed(lines) if not line.startswith(WARNING)), "")


def is_on_host() -> bool:
    """Return whether this process is known to be in init's network and mount namespaces."""
    try:
        return _shares("net") and _shares("mnt")
    except OSError:
        return False


def enter_host_mounts() -> None:
    """Enter init's mount namespace, if this process only has a sandboxed view of the host's root.

    A package manager's service may run ``weft reload`` in such a sandbox.
    """
    with suppress(OSError):  # without the privilege, this process cannot change the node either
        is_same = Path("/proc/1/root").samefile("/") and _shares("net")
        if _BOOTED.is_dir() and is_same and not _shares("mnt"):
            with Path("/proc/1/ns/mnt").open("rb") as namespace:
                setns(namespace.fileno(), uapi.CLONE_NEWNS)


def _shares(namespace: str) -> bool:
    return Path("/proc/thread-self/ns", namespace).samefile(f"/proc/1/ns/{namespace}")


def _manages_us() -> bool:
    """Return whether this process is on a host with systemd, and not in a chroot of it."""
    is_booted = _BOOTED.is_dir() and os.geteuid() == 0 and is_on_host()
    return is_booted and Path("/proc/1/root").samefile("/")


def _succeeds(*words: str) -> bool:
    return systemctl(*words).returncode == 0


def _property(name: str) -> str:
    return systemctl("show", "--value", f"--property={name}", UNIT).stdout.strip()


def systemctl(*words: str) -> subprocess.CompletedProcess[str]:
    """Run systemctl in its own session, out of reach of Ctrl-C, which would not stop the job."""
    argv = ["systemctl", *words]
    return subprocess.run(
        argv, capture_output=True, text=True, errors="replace", check=False, start_new_session=True
    )


def _journal(since_s: float) -> str:
    subprocess.run(["journalctl", "--sync"], capture_output=True, check=False)
    argv = ["journalctl", f"--unit={UNIT}", f"--since=@{since_s:.6f}", "--output=cat"]
    return subprocess.run(argv, capture_output=True, check=False).stdout.decode(errors="replace")
