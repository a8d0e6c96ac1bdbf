"""Tests of Weftnet next to firewalld 2 of Debian 13.

They run both with a firewalld table that other programs may change, as before 2.2, and with a table
that they may not change.
"""

from __future__ import annotations

import os
import shlex

import pytest

from tests.netns.firewalld import Firewalld
from tests.netns.host.firewalld_checks import check_closed_ports, check_denies_hold
from tests.netns.support import netns
from tests.versions.nft_programs import unpack
from tests.versions.programs import STORE

pytestmark = [*netns(1200), pytest.mark.xdist_group("firewalld")]


@pytest.mark.parametrize("owner", ["no", "yes"])
async def test_denies_hold(owner, tmp_path, monkeypatch):
    root = STORE / "firewalld-trixie"
    loader = unpack("trixie", "firewalld", root)
    types = next(root.glob("usr/lib/*/girepository-1.0"))
    variables = (f"PYTHONHOME={root}/usr", f"GI_TYPELIB_PATH={types}")
    python = ("env", *variables, *loader, f"{root}/usr/bin/python3")
    command = tmp_path / "firewall-cmd"
    command.write_text(f'#!/bin/sh\nexec {shlex.join(python)} {root}/usr/bin/firewall-cmd "$@"\n')
    command.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    table = await check_denies_hold(Firewalld(root, python, owner))
    assert ("weft weave" in table) == (owner == "no")
    await check_closed_ports(Firewalld(root, python, owner))
