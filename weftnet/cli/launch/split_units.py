"""Moves a host from the two units of release 0.6.0, one for each process, to ``weft.service``.

An upgrade has removed the files of these units. systemd then neither loads their drop-ins nor
reliably disables them, so this module works on its directories.

Ref: docs/operate/upgrade.md#from-060; systemd.unit(5), "Unit File Load Path".
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.base.files import replace_file
from weftnet.cli.launch import service
from weftnet.cli.terminal import notify
from weftnet.options.common import DEFAULT_CONTROL_SOCKET

#: In this order, a setting of control overrides that of the router.
SPLIT_UNITS: Final = ("weft-router.service", "weft-control.service")
_DIRECTORIES: Final = (Path("/etc/systemd/system"), Path("/run/systemd/system"))
#: Matches the settings that a node may need to start. Others, such as limits, were meant for one
#: process, and could harm a whole node.
_NEEDED: Final = re.compile(
    rb"(?m)^[ \t]*(?:\w+Credential\w*|Environment(?:File)?|ReadWritePaths|Bind\w*Paths|ExecStartPre"
    rb"|ExecStart(?=.*weft control))[ \t]*=[ \t]*(?:\\\n|\S)(?:\\\n|.)*"
)


def replace() -> bool:
    """Let weft.service take the place of the two units; return whether it has restarted the node.

    Raises:
        ConfigError: the unit cannot be enabled, or the node does not start.
    """
    if not (running := enable_successor()):
        return False
    service.systemctl("stop", *running)
    service.systemctl("reset-failed", *running)
    DEFAULT_CONTROL_SOCKET.with_name("control.lock").unlink(missing_ok=True)
    service.start()
    notify(f"the node has restarted under {service.UNIT}")
    return True


def enable_successor() -> list[str]:
    """Enable weft.service if the two units are enabled or run, and return those that run.

    Raises:
        ConfigError: the unit cannot be enabled, or its drop-in cannot be written.
    """
    if os.geteuid() != 0 or not service.is_on_host():
        return []
    links = [
        link for each in _DIRECTORIES for unit in SPLIT_UNITS for link in each.glob(f"*/{unit}")
    ]
    running = [unit for unit in SPLIT_UNITS if service.is_started(unit)]
    if not links and not running:
        return []
    try:
        for directory in _DIRECTORIES:
            _copy_settings(directory)
        if (done := service.systemctl("enable", service.UNIT)).returncode:
            raise ConfigError(f"cannot enable {service.UNIT}: {done.stderr.strip()}")
        for link in links:
            link.unlink()
    except OSError as err:
        raise ConfigError(f"cannot switch to {service.UNIT}: {err}") from err
    service.systemctl("daemon-reload")
    if links:
        notify(f"{service.UNIT} is enabled in place of {' and '.join(SPLIT_UNITS)}")
    return running


def _copy_settings(directory: Path) -> None:
    """Write the needed settings of the two units into a drop-in of weft.service, only once."""
    target = directory / f"{service.UNIT}.d" / "from-split-units.conf"
    if target.exists() or not (sources := [each for each in _files(directory) if each.is_file()]):
        return
    lines = [line for source in sources for line in _NEEDED.findall(source.read_bytes())]
    content = b"\n".join([b"[Service]", *lines, b""])
    content = re.sub(rb"(ExecStart\b.*weft) control", rb"ExecStart=\n\1 launch", content)
    target.parent.mkdir(exist_ok=True)
    replace_file(target, content, min(stat.S_IMODE(each.stat().st_mode) for each in sources))
    notify(
        f"{target} has the credentials, variables, paths and start commands of these files. Move "
        "any other setting that you need, and then remove them:",
        *map(str, sources),
    )


def _files(directory: Path) -> Iterator[Path]:
    """Yield the operator's copies and drop-ins, also those of ``systemctl set-property``."""
    for unit in (*SPLIT_UNITS, "weft-.service"):  # the last name applies to both units
        yield directory / unit
        for parent in (directory, directory.with_suffix(".control")):
            yield from sorted(parent.glob(f"{unit}.d/*.conf"))
