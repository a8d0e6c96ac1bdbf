"""Helper that sets up the real ufw in a directory. Run ufw only in a test's network namespace."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

#: The set-up of the tests unpacks it. Installed, it would filter this machine's own traffic.
_PACKAGE = Path(__file__).resolve().parents[2] / "build" / "packages" / "ufw"
IS_THERE = _PACKAGE.exists()


def install(root: Path) -> str:
    """Install ufw into a new directory as its package would; return the shell command for it."""
    shutil.copytree(_PACKAGE, root, symlinks=True)
    if not (root / "lib").exists():
        (root / "lib").symlink_to("usr/lib")
    shared = root / "usr/share/ufw"
    for each in (shared / "ufw.conf", *shared.glob("iptables/*.rules")):
        shutil.copy(each, root / "etc/ufw")
    defaults = root / "etc/default/ufw"
    defaults.write_text(re.sub(r"(?m)^IPT_SYSCTL=.*", "", defaults.read_text()))
    python = f"PYTHONPATH={root}/usr/lib/python3/dist-packages /usr/bin/python3"
    return f"{python} {root}/usr/sbin/ufw --rootdir={root} --datadir={root}"
