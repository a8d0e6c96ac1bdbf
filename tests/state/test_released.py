"""Tests that the stored state of earlier releases loads completely.

``stored/`` has a dump of each released format, and whole state directories (see ``record.py``).
Beside each directory, a JSON file has the values that today's loaders must return.
The files test_released_state.py in tests/runtimes and tests/netns/encryption start nodes on them.
"""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from ipaddress import ip_address
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock, patch

import anyio
import msgspec
import pytest

from tests.state.support import BOOT, ROLES, STORED, restore, restore_dump
from weftnet.base.ip import Interface
from weftnet.base.names import PeerName
from weftnet.cni.cni_record import CniRecord
from weftnet.cni.pending_releases import PendingReleases
from weftnet.cni.records import AddressRecords
from weftnet.containers.persistent.entries import EntryStore
from weftnet.containers.records import AttachmentStore
from weftnet.control.membership import configured_peers
from weftnet.docker.network_ids import Networks
from weftnet.docker.settings import Network
from weftnet.host.addresses.core import AddressCore
from weftnet.ipam.address import Cidr
from weftnet.ipam.database import IpamStore
from weftnet.kube_api.peer_list import Member
from weftnet.kube_pod import host_keys, node_gate, state_guard
from weftnet.kube_pod.addressing import cache
from weftnet.kube_pod.cluster_member import _MEMBERS
from weftnet.linux.boot import boot_id
from weftnet.members import storage
from weftnet.members.roster import SignedRoster
from weftnet.members.tokens import Token
from weftnet.nameserver.store import NameStore
from weftnet.networks.store import NetworkStore
from weftnet.options import shared
from weftnet.policy.domains import journal
from weftnet.policy.knowledge import snapshot
from weftnet.state.database import SCHEMA_VERSION
from weftnet.state.key_files import KeyFiles
from weftnet.state.own_bridge import last_bridge
from weftnet.state.password_record import PasswordRecord
from weftnet.state.store import StateStore

US, THEM = PeerName.parse("ce:01:00:00:00:01"), PeerName.parse("ce:02:00:00:00:02")
DIRECTORIES = ["133686b/host", "133686b/pod"]
DIRECTORIES += [
    f"{commit}/{each}"
    for commit in ("f00b6b06", "0ef93876", "7cba2079")
    for each in ("host", "pod", *ROLES)
]
#: Settings that only a running node reads, so the tests of whole nodes cover them.
READ_BY_NODES = {"boot", "container_mtu", "gateways", "gateways6", "cni-inherited-networks"}
#: The path of the program that wrote the state, which is no part of the node's network.
READ_BY_NODES |= {"installation"}


def test_format_3(tmp_path: Path) -> None:
    restore_dump(STORED / "format3.sql", tmp_path)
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


def _released(network: Network) -> Network | dict[str, object]:
    """Return the stored settings, of which releases without named networks have only five."""
    if not network.inherited:
        return network
    keys = ("multicast", "mtu", "gateways", "gateways6", "ipv6")
    return {key: getattr(network, key) for key in keys}


def load_state_file(state: StateStore) -> dict[str, Any]:
    ipam = IpamStore(state).load()
    attachments = AttachmentStore(state).load()
    networks = Networks(state, *[cast("Any", None)] * 3)  # loading needs no other service
    ids = state.rows("SELECT substr(key, 16) FROM setting WHERE key GLOB 'docker-network:*'")
    return {
        "name": str(state.name()),
        "peers": state.peers(),
        "neighbours": [f"{name} {address}" for name, address in state.neighbours().items()],
        "crashed": state.crashed(),
        "ring of": ipam.identity and [str(each) for each in msgspec.structs.astuple(ipam.identity)],
        "seeds": [str(each) for each in ipam.seeds],
        "ring": [
            (ip_address(one.token), f"{one.peer:x}", one.version, one.free) for one in ipam.entries
        ],
        "allocations": [
            (one.ident, f"{ip_address(one.addr)}/{one.prefix_len}", one.is_container)
            for one in ipam.allocations
        ],
        "attachments": [
            msgspec.structs.astuple(msgspec.structs.replace(one, memo="")) for one in attachments
        ],
        "CNI attachments": [CniRecord.of(one) for one in attachments if one.memo],
        "persistent": sorted(EntryStore(state).load().items()),
        "exposed": list(_exposed(state).items()),
        "names": [
            (
                owner,
                one.is_attached,
                one.primary,
                [f"{row.hostname} {ip_address(row.address)}" for row in sorted(one.rows)],
            )
            for owner, one in sorted(NameStore(state).load().items())
        ],
        "Docker networks": [(each, _released(networks.get(each))) for (each,) in sorted(ids)],
        # without the setting, the loader would write one
        "allowed peers": state.setting("kube_peers") and node_gate._load(state),
    }


def load_since_0_4(state: StateStore, prefix: str) -> dict[str, Any]:
    """Return the kinds of state that 0.4.0 has added, as far as a directory has them."""
    networks, ipam = NetworkStore(state).load(), IpamStore(state).load()
    nodes = msgspec.json.decode(state.setting(_MEMBERS) or "[]", type=list[Member])
    found = {
        "encrypted": PasswordRecord(prefix).exists(),
        "inviter": state.setting(configured_peers.INVITER),
        "fixed": [ip_address(each) for each in ipam.fixed or ()],
        "networks": [(one.claim, sorted(one.users)) for one in networks.own_claims],
        "records of networks": [
            (str(one.origin), one.key, one.version, one.value) for one in networks.records
        ],
        "Docker networks unlisted": Networks(state, *[cast("Any", None)] * 3)._is_unlisted,
        "keys of Nodes": host_keys._load(state),
        "Nodes": [(each.peer, each.node, each.uid, each.mtu) for each in nodes],
    }
    if stored := storage.load(KeyFiles(prefix)):
        found |= {
            "key": stored.key.public,
            "admins": stored.members.admins,
            "members": sorted(stored.members.members.values(), key=str),
            "revoked": list(stored.members.revocations.values()),
            "tokens": [
                (one.hash, one.expires_at, one.uses, one.used, one.since, one.end)
                for one in stored.invitations.all
            ],
        }
    return {key: value for key, value in found.items() if value}


def load_since_0_5(state: StateStore, prefix: str) -> dict[str, Any]:
    """Return the kinds of state that 0.5.0 has added, as far as a directory has them."""
    found: dict[str, Any] = {"shared options": shared.read(KeyFiles(prefix).shared)}
    met = state.peer_addresses(configured_peers._MET)
    found["names of configured peers"] = {address: str(name) for address, name in met.items()}
    if (stored := storage.load(KeyFiles(prefix))) and not stored.history.is_partial:
        found["history"] = stored.history
    return {key: value for key, value in found.items() if value}


def load(directory: Path) -> dict[str, Any]:
    """Return as JSON what the product's loaders find in a state directory."""
    prefix = f"{directory}/weft-"
    with StateStore.open(prefix) as state:
        found = load_state_file(state) | load_since_0_4(state, prefix)
        found |= load_since_0_5(state, prefix)
    records = AddressRecords(directory)
    pending = anyio.run(PendingReleases(directory / "pending-del").entries)
    if (learned := directory / "policy-domains.state").exists():  # valid for one boot only
        learned.write_text(learned.read_text().replace(BOOT, boot_id()))
    found |= {
        "bridge": last_bridge(prefix),
        "cluster": state_guard._load(prefix),
        "CNI addresses": [*records.exposed.all(), *records.given.all(), *records.lent.all()],
        "pending DELs": [
            (one.request.personality, one.request.variables, json.loads(one.request.config))
            for one in pending
        ],
        "policy": snapshot.load(directory / snapshot.FILE),
        "domains": journal.Journal(directory).load(),
        "annotations": cache._load(directory / cache.FILE),
    }
    return json.loads(json.dumps(msgspec.to_builtins(found, enc_hook=str, order="deterministic")))


@pytest.mark.parametrize("name", DIRECTORIES)
def test_a_state_directory_loads_with_all_its_values(name: str, tmp_path: Path) -> None:
    restore(name, tmp_path)
    assert load(tmp_path) == json.loads((STORED / f"{name}.json").read_text())


@pytest.mark.slow
@pytest.mark.parametrize("name", DIRECTORIES)
def test_every_file_and_row_has_a_loader(name: str, tmp_path: Path) -> None:
    """Remove one after the other: each removal has to change what is loaded."""
    restore(name, tmp_path)
    database = tmp_path / "weft-data.db"
    whole, content = load(tmp_path), database.read_bytes()

    def execute(statement: str, *values: object) -> list[Any]:
        with closing(sqlite3.connect(database, isolation_level=None)) as file:
            return file.execute(statement, values).fetchall()

    for path in [each for each in tmp_path.rglob("*") if each.is_file() and each != database]:
        hidden = path.rename(tmp_path / ".hidden")
        assert load(tmp_path) != whole, path
        hidden.rename(path)
    for (table,) in execute("SELECT name FROM sqlite_master WHERE type = 'table'"):
        columns = ", ".join(each[1] for each in execute(f"PRAGMA table_info({table})")[:2])
        for row in execute(f"SELECT {columns} FROM {table}"):
            execute(f"DELETE FROM {table} WHERE ({columns}) = (?, ?)", *row)
            is_ignored = row[0] == "mac-history"  # only releases up to 0.6.0 use this setting
            is_exempt = row[0] in READ_BY_NODES or row == (configured_peers._MET, "")  # no entry
            assert is_ignored or is_exempt or load(tmp_path) != whole, (table, row)
            database.write_bytes(content)


@pytest.mark.parametrize(
    ("kind", "late_s", "refusal"),
    [
        ("unused", -1, ""),
        ("unused", 5, "the token has expired, 5 s ago by the inviter's clock"),
        (
            "unused",
            -3 * 365 * 86400,
            "the inviter's clock has gone back to before the token was made",
        ),
        ("used", -600, "the token is used"),
        ("cancelled", -600, "the token was cancelled"),
    ],
)
def test_tokens_keep_their_state(kind: str, late_s: int, refusal: str, tmp_path: Path) -> None:
    restore("f00b6b06/admin", tmp_path)
    stored = storage.load(KeyFiles(f"{tmp_path}/weft-"))
    assert stored is not None
    token = Token.parse(json.loads((STORED / "f00b6b06/tokens.json").read_text())[kind])
    assert token.inviter == stored.key.public
    roster, now = SignedRoster(stored.key, stored.members), stored.invitations.all[-1].expires_at
    now += late_s
    assert stored.invitations.find(token.secret).current(roster, now).refusal(now) == refusal


def _exposed(state: StateStore) -> dict[Interface, bool]:
    core = AddressCore("weave", Mock(spec=[]), None)  # to start needs no I/O
    with patch("weftnet.host.addresses.core.log") as log:
        core.start({"exposed": state.setting("exposed") or ""}, {})
    assert not log.mock_calls
    return core.stored_exposed
