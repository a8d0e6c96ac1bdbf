"""State files of earlier releases open whole: one dump for each released format in ``stored/``."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from weftnet.base.names import PeerName
from weftnet.containers.records import AttachmentStore
from weftnet.ipam.address import Cidr
from weftnet.ipam.database import IpamStore
from weftnet.state.store import SCHEMA_VERSION, StateStore
from weftnet.state.strict_tables import supports_strict

US, THEM = PeerName.parse("ce:01:00:00:00:01"), PeerName.parse("ce:02:00:00:00:02")
STORED = Path(__file__).parent / "stored"


@pytest.mark.skipif(not supports_strict(), reason="needs SQLite 3.37, to make such a file")
def test_format_3(tmp_path: Path) -> None:
    path = tmp_path / "weft-data.db"
    with closing(sqlite3.connect(path)) as file:
        file.executescript((STORED / "format3.sql").read_text(encoding="utf-8"))
    with StateStore.open(f"{tmp_path}/weft-") as state:
        assert (state.name(), state.peers()) == (US, ["192.0.2.2", "host3:6783"])
        stored = IpamStore(state).load()
        first = Cidr.parse("10.32.0.0/12").addr
        assert stored.identity is not None
        assert (stored.identity.name, stored.seeds) == (US, (US, THEM))
        assert [(each.token, each.peer, each.version) for each in stored.entries] == [
            (first, int(US), 3),
            (first + 524288, int(THEM), 1),
        ]
        assert [(each.ident, each.addr) for each in stored.allocations] == [
            ("weave:expose", first + 1),
            ("web1", first + 2),
        ]
        (attached,) = AttachmentStore(state).load()
        assert (attached.container, attached.mac) == ("web1", "02:00:00:00:00:07")
        assert [str(each) for each in attached.addresses] == ["10.32.0.2/12"]


def test_every_format_that_a_release_wrote_has_its_file() -> None:
    """Formats 1 and 2 were never released; a new format comes with its dump."""
    found = {int(path.stem.removeprefix("format")) for path in STORED.glob("format*.sql")}
    assert found == set(range(3, SCHEMA_VERSION + 1))
