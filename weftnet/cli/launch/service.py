"""The systemd services of a node: started by ``launch --detach``, disabled by ``reset``.

Other network namespaces of the host, such as those of a lab, have nothing to do with its services.
"""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError

UNIT: Final = "weft.service"
UNITS: Final = (UNIT, "weft-control.service", "weft-router.service")
#: The file from which the units take the options of the node.
ARGUMENTS: Final = Path("/etc/weft/weft.env")
_BOOTED: Final = Path("/run/systemd/system")
_LINE: Final = re.compile(r"^WEFT_ARGS=.*\n?", re.MULTILINE)


def is_installed() -> bool:
    """Return whether this host's systemd can start a node."""
    return _manages_us() and _systemctl("cat", UNIT).returncode == 0


def start(arguments: Sequence[str]) -> None:
    """Start a node with these options, now and at every boot; return when it is ready.

    Raises:
        ConfigError: the node does not start. Then it will not be started at the next boot either.
    """
    before = ARGUMENTS.read_text(encoding="utf-8") if ARGUMENTS.exists() else ""
    ARGUMENTS.parent.mkdir(exist_ok=True, mode=0o755)
    ARGUMENTS.write_text(with_arguments(before, arguments), encoding="utf-8")
    begun_s = time.time()
    _systemctl("reset-failed", UNIT)
    if _systemctl("enable", "--now", UNIT).returncode == 0:
        return
    reason = _reason(begun_s)
    _systemctl("disable", "--now", UNIT)
    ARGUMENTS.write_text(before, encoding="utf-8")
    raise ConfigError(reason or f"{UNIT} did not start; see journalctl --unit {UNIT}")


def disable() -> None:
    """Stop the services and keep them from starting at the next boot, if this host has any."""
    if not _manages_us():
        return
    for unit in UNITS:  # one by one, so that a missing unit does not block the others
        _systemctl("disable", "--now", unit)
    if ARGUMENTS.exists():
        kept = _LINE.sub("", ARGUMENTS.read_text(encoding="utf-8"))
        ARGUMENTS.write_text(kept, encoding="utf-8")
        if not kept:
            ARGUMENTS.unlink()


def with_arguments(text: str, arguments: Sequence[str]) -> str:
    """Return the content of an environment file with these options in place of the old ones."""
    words = " ".join(re.sub(r"([\s\"'\\])", r"\\\1", word) or '""' for word in arguments)
    quoted = re.sub(r'(["\\$`])', r"\\\1", words)
    kept = _LINE.sub("", text)
    return f'{kept}{"" if kept.endswith(chr(10)) or not kept else chr(10)}WEFT_ARGS="{quoted}"\n'


def _manages_us() -> bool:
    if not _BOOTED.is_dir() or os.geteuid() != 0:
        return False
    ours = Path("/proc/thread-self/ns")
    return all((ours / kind).samefile(f"/proc/1/ns/{kind}") for kind in ("net", "mnt"))


def _systemctl(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["systemctl", *words], capture_output=True, text=True, check=False)


def _reason(since_s: float) -> str:
    """Return the error that the node logged before it exited; "" if there is none."""
    subprocess.run(["journalctl", "--sync"], capture_output=True, check=False)
    argv = ["journalctl", f"--unit={UNIT}", f"--since=@{since_s:.0f}", "--output=cat"]
    journal = subprocess.run(argv, capture_output=True, text=True, check=False).stdout
    lines = [line for line in journal.splitlines() if line.startswith("weft: ")]
    return lines[0].removeprefix("weft: ") if lines else ""
