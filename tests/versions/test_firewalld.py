"""Tests next to the firewalld of Debian 12 (1.3), Debian 13 (2.3) and sid (2.5 or later).

Since 2.2 other programs cannot change firewalld's table, unless ``NftablesTableOwner`` is off.
"""

from __future__ import annotations

import pytest

from tests.netns.firewalld import Firewalld
from tests.netns.host.firewalld_checks import check_closed_ports, check_denies_hold
from tests.netns.support import netns
from tests.versions.nft_programs import unpack
from tests.versions.programs import STORE

pytestmark = [*netns(1200), pytest.mark.xdist_group("firewalld")]


@pytest.fixture(params=["bookworm", "trixie yes", "sid yes", "sid no"])
def firewalld(request, tmp_path, monkeypatch):
    """Return the firewalld of a suite, with a value for ``NftablesTableOwner``."""
    suite, _, owner = request.param.partition(" ")
    found = Firewalld()
    if owner:
        root = STORE / f"firewalld-{suite}"
        loader = unpack(suite, "firewalld", root)
        types = next(root.glob("usr/lib/*/girepository-1.0"))
        variables = (f"PYTHONHOME={root}/usr", f"GI_TYPELIB_PATH={types}")
        found = Firewalld(root, ("env", *variables, *loader, f"{root}/usr/bin/python3"), owner)
    found.put_on_path(tmp_path, monkeypatch)
    return found


async def test_denies_hold(firewalld):
    await check_denies_hold(firewalld)


async def test_closed_ports(firewalld):
    await check_closed_ports(firewalld)
