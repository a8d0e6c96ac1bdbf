"""Controls a node's systemd units, which ``weft launch --detach`` starts and ``reset`` disables.

A command in another network namespace, such as that of a lab, never touches the host's units.
"""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError, StartRefusedError
from weftnet.linux import uapi
from weftnet.linux.syscalls import setns

UNIT: Final = "weft.service"
#: The units that run control and router as separate services, in the order of their start.
SPLIT_UNITS: Final = ("weft-control.service", "weft-router.service")
#: The prefix of a warning. :func:`find_reason` skips such lines in the log of a failed start.
WARNING: Final = "warning: "
_POLL_S: Final = 0.1
#: Maximum age of a journal entry that explains a failure. An older one may belong to an
#: earlier failure.
_RECENT_S: Final = 60.0
_BOOTED: Final = Path("/run/systemd/system")


def units() -> Sequence[str]:
    """Return the units by which this host's systemd runs or starts a node; none if it cannot."""
    if not _manages_us():
        return ()
    control = SPLIT_UNITS[0]
    if _succeeds("is-active", control):
        return SPLIT_UNITS
    if _succeeds("is-enabled", control) and not _succeeds("is-enabled", UNIT):
        return SPLIT_UNITS
    return (UNIT,) if _succeeds("cat", UNIT) else ()


def is_running(names: Sequence[str], pid: int | None) -> bool:
    """Return whether these units run a node; ``pid`` is the holder of a node's lock, if any."""
    if not names or pid == 0:  # 0 is a process of another pid namespace
        return False
    if pid is None:  # the units' node may have another control socket
        return _succeeds("is-active", names[0])
    return _property(names[0], "MainPID") == str(pid)


def is_stopped(unit: str) -> bool:
    """Return whether somebody has stopped a unit or queued its stop, as opposed to a failure."""
    # Do not wait for a queued stop, because that stop may itself wait for the caller's unit.
    if "stop" in _systemctl("list-jobs", "--no-legend", unit).stdout.split():
        return True
    while (state := _property(unit, "ActiveState")) == "deactivating":
        time.sleep(_POLL_S)
    if state != "failed":
        return state == "inactive"
    # A stop that interrupts a start or a reload also leaves the unit "failed". A unit with Restart=
    # stays in that state only after such a stop, or after the node has refused to start.
    has_refused = _property(unit, "ExecMainStatus") == str(StartRefusedError.exit_code)
    return not has_refused and _property(unit, "Restart") in ("on-failure", "always")


def has_failed(unit: str) -> bool:
    """Return whether a unit has failed, and systemd does not restart it."""
    return _succeeds("is-failed", unit)


def failure(unit: str) -> str | None:
    """Return the reason why a unit has failed or keeps restarting.

    Returns "" if the node has logged no reason, and None if the unit has not failed.
    """
    state = _property(unit, "ActiveState")
    if state == "activating" or (state == "failed" and not is_stopped(unit)):
        return find_reason(_journal(unit, time.time() - _RECENT_S))
    return None


def start(names: Sequence[str]) -> None:
    """Start these units, and return when the node is ready.

    Raises:
        ConfigError: the node does not start; the units are stopped again.
    """
    try:
        # Use "restart", because "start" would join a start in progress that has the old options.
        restart(names, cancels_stop=True)
    except BaseException:
        _succeeds("stop", *names)
        raise


def restart(names: Sequence[str], *, cancels_stop: bool = False) -> None:
    """Restart these units; only with ``cancels_stop`` does that replace a queued stop.

    Raises:
        ConfigError: a restart fails; the message is the reason that the node has logged.
    """
    for unit in names:
        _succeeds("reset-failed", unit)
        _run_job("restart", unit, cancels_stop=cancels_stop)


def hands_over(names: Sequence[str]) -> bool:
    """Return whether a reload of these units replaces the node. A user's own unit may not."""
    return "weft reload" in _property(names[0], "ExecReload")


def reload() -> None:
    """Reload weft.service. Raises ConfigError, as :func:`restart` does."""
    _run_job("reload", UNIT)


def _run_job(verb: str, unit: str, *, cancels_stop: bool = False) -> None:
    """Run a job. In the job mode "fail", systemd refuses it while a stop of the unit is queued."""
    begun_s = time.time()
    if not _succeeds(verb, f"--job-mode={'replace' if cancels_stop else 'fail'}", unit):
        fallback = f"the {verb} of {unit} has failed; see journalctl --unit {unit}"
        raise ConfigError(find_reason(_journal(unit, begun_s)) or fallback)


@contextmanager
def writing_to(directory: Path | None, names: Sequence[str]) -> Iterator[None]:
    """Let these units write to a directory if they start in the block. Raises ConfigError."""
    if directory is None or not str(directory).isprintable():
        yield
        return
    quoted = re.sub(r'["\\]', r"\\\g<0>", str(directory)).replace("%", "%%")
    drop_ins = [_BOOTED / f"{unit}.d" / "weft-launch.conf" for unit in names]
    try:
        for path in drop_ins:
            try:
                path.parent.mkdir(exist_ok=True)
                path.write_text(f'[Service]\nReadWritePaths="-{quoted}"\n', "utf-8")
            except OSError as err:
                raise ConfigError(f"cannot write {path}: {err.strerror}") from err
        _succeeds("daemon-reload")
        yield
    finally:
        for path in drop_ins:
            with suppress(OSError):
                path.unlink()
                path.parent.rmdir()
        _succeeds("daemon-reload")


def enable() -> bool:
    """Enable the node's units at boot; return True if they were not enabled before.

    Raises:
        ConfigError: systemd refuses.
    """
    names = units()
    if all(_succeeds("is-enabled", unit) for unit in names):
        return False
    if not _succeeds("enable", *names):
        raise ConfigError(
            f"the node runs, but cannot be enabled at boot; try systemctl enable {names[0]}"
        )
    return True


def disable() -> None:
    """Stop the services and keep them from starting at the next boot, if this host has any."""
    if _manages_us():
        for unit in (UNIT, *SPLIT_UNITS):  # one by one, so that a missing unit blocks no other
            _succeeds("disable", "--now", unit)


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
    return _systemctl(*words).returncode == 0


def _property(unit: str, name: str) -> str:
    return _systemctl("show", "--value", f"--property={name}", unit).stdout.strip()


def _systemctl(*words: str) -> subprocess.CompletedProcess[str]:
    """Run systemctl in its own session, out of reach of Ctrl-C, which would not stop the job."""
    argv = ["systemctl", *words]
    return subprocess.run(
        argv, capture_output=True, text=True, errors="replace", check=False, start_new_session=True
    )


def _journal(unit: str, since_s: float) -> str:
    subprocess.run(["journalctl", "--sync"], capture_output=True, check=False)
    argv = ["journalctl", f"--unit={unit}", f"--since=@{since_s:.6f}", "--output=cat"]
    return subprocess.run(argv, capture_output=True, check=False).stdout.decode(errors="replace")
