"""A command that loads all BPF programs with the capabilities of weft.service."""

import re
import sys

from tests.tree import ROOT


def load_command() -> tuple[str, ...]:
    """Return the command."""
    unit = (ROOT / "deploy/systemd/weft.service").read_text()
    (line,) = re.findall("^CapabilityBoundingSet=.*", unit, re.MULTILINE)
    kept = "".join(f",+{one.lower()}" for one in re.findall(r"CAP_(\w+)", line))
    return (
        *("setpriv", f"--bounding-set=-all{kept}", "--inh-caps=-all", sys.executable, "-c"),
        "from weftnet.native import fast, flows; flows.FlowMaps(fast.FastMaps(), 6784)",
    )
