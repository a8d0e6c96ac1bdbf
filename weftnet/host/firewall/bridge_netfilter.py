"""Loads the kernel module ``br_netfilter``, which makes bridged packets traverse iptables.

By default the module has that effect on all bridges. A firewall that drops forwarded packets would
then disconnect virtual machines on other bridges. So a node that loads the module switches this
default off, and enables filtering only for the overlay's bridge
(:func:`weftnet.host.bridge.repair`).

Ref: docs/reference/host.md#bridge-settings.
"""

from __future__ import annotations

import logging
import shutil
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from weftnet.base.log import kv
from weftnet.base.user_namespace import in_user_namespace
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.linux.settings.sysctl import NET

log = logging.getLogger(__name__)

MODULE: Final = "br_netfilter"
#: Features that do not work without the module.
LACKING: Final = (
    "services and published ports that lead to a container of the same host, and network policy"
    " between them"
)
_WHERE: Final = " outside of this container" if in_user_namespace() else ""
REMEDY: Final = (
    f"run 'modprobe {MODULE}'{_WHERE}, and list it in a file in /etc/modules-load.d; RHEL 10 has "
    "it in the package kernel-modules-extra"
)
_SETTINGS: Final = NET / "bridge"
_FOR_ALL_BRIDGES: Final = "bridge-nf-call-*tables"
_RETRY_S: Final = 60.0
_TIMEOUT_S: Final = 10.0


def is_loaded(settings: Path = _SETTINGS) -> bool:
    """Return whether the module is loaded or built into the kernel."""
    return settings.is_dir()


def is_loadable() -> bool:
    """Return whether modprobe finds the module. Blocks."""
    # An unprivileged user's PATH may not include /sbin.
    modprobe = shutil.which("modprobe") or "/sbin/modprobe"
    try:
        argv = [modprobe, "--dry-run", MODULE]
        subprocess.run(argv, capture_output=True, check=True, timeout=_TIMEOUT_S)
    except OSError, subprocess.SubprocessError:
        return False
    return True


def missing(reason: str) -> NodeWarning:
    """Return the warning for a module that cannot be loaded."""
    text = f"the kernel module {MODULE} is not loaded ({reason}), so these do not work: {LACKING}"
    return NodeWarning(WarningCode.BRIDGE_NETFILTER_MISSING, text, REMEDY)


class BridgeNetfilter:
    """Loads the module if this process has the privilege. Its calls block."""

    def __init__(self, settings: Path = _SETTINGS) -> None:
        self._settings = settings
        self._next_try_s = 0.0
        #: The warning while the module is missing.
        self.problem: NodeWarning | None = None

    def repair(self) -> None:
        """Load the module if it is missing; after a failure, wait a minute before the next try."""
        if is_loaded(self._settings):
            self.problem = None
            return
        if time.monotonic() < self._next_try_s:
            return
        self._next_try_s = time.monotonic() + _RETRY_S
        reason = _load()
        if is_loaded(self._settings):
            for each in self._settings.glob(_FOR_ALL_BRIDGES):
                with suppress(OSError):
                    each.write_text("0", encoding="ascii")
            self.problem = None
            log.info("kernel module loaded", extra=kv(module=MODULE))
            return
        if not self.problem:
            log.warning("kernel module not loaded", extra=kv(module=MODULE, reason=reason))
        self.problem = missing(reason)


def _load() -> str:
    """Load the module; return the reason to report if it is still missing afterwards."""
    try:
        done = subprocess.run(
            ["modprobe", MODULE], capture_output=True, text=True, check=False, timeout=_TIMEOUT_S
        )
    except FileNotFoundError:
        return "modprobe is not installed"
    except (OSError, subprocess.TimeoutExpired) as err:
        return str(err)
    return " ".join(done.stderr.split()) or "the kernel lacks it"
