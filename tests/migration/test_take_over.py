"""Tests of importing Weave Net's state, including the records of its pods."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cni.calls.watched import Watched, call
from tests.control.processes import weft
from tests.migration.bolt_file import CONTAINER, VALUES
from tests.migration.shapes import OTHER, RANGE, decoded, leave, names, wanted
from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.cni.orphans import PODS_DIRECTORY
from weftnet.containers.liveness.sources import SANDBOX_GRACE_S
from weftnet.host.files import HostFiles
from weftnet.ipam.address import Cidr
from weftnet.ipam.database import IpamStore
from weftnet.ipam.store import Allocation, Identity, IpamChange
from weftnet.migration import take_over
from weftnet.migration.take_over import open_state, record_pods
from weftnet.migration.weave_file import encode_owned
from weftnet.state.store import StateStore, remove_state, state_path

NAME = PeerName.parse("ce:01:00:00:00:01")


def assert_ours(store: StateStore) -> None:
    stored = IpamStore(store).load()
    state = decoded()
    assert state.ring is not None
    assert stored.identity == Identity(NAME, RANGE)
    assert stored.entries == state.ring.entries
    assert stored.seeds == (NAME,)
    assert tuple(stored.allocations) == state.allocations
    assert store.name() == NAME
    assert store.peers() == ["192.0.2.1"]
    assert IpamStore(store).ident_at(Cidr.parse("10.40.0.2/16").addr) == CONTAINER


@pytest.fixture
def elsewhere(root: Path) -> Path:
    return leave(root / "weavedb/weavedata.db")


@pytest.fixture(params=["elsewhere", "in our place"])
def left(request: pytest.FixtureRequest, root: Path, prefix: str) -> Path:
    """At a place of Weave Net's, or where our own file would be."""
    path = root / "weavedb/weavedata.db" if request.param == "elsewhere" else state_path(prefix)
    return leave(path)


def test_the_state_is_imported_and_the_file_renamed(
    left: Path, files: HostFiles, prefix: str
) -> None:
    before = left.read_bytes()
    open_state(prefix, wanted(files)).close()
    aside = left.with_name(left.name + ".adopted")
    assert aside.read_bytes() == before
    for adoption in (None, wanted(files), wanted(files, "/weavedb/weavedata.db")):
        with open_state(prefix, adoption) as store:  # --adopt may stay on the command line
            assert_ours(store)
    assert left.name not in names(left.parent) or left == state_path(prefix)


def test_a_file_at_our_path_needs_adopt(files: HostFiles, prefix: str) -> None:
    path = leave(state_path(prefix))
    with pytest.raises(ConfigError, match="belongs to Weave Net; launch with --adopt"):
        open_state(prefix, None)
    assert names(path.parent) == [path.name]
    open_state(prefix, wanted(files)).close()


class PowerCutError(BaseException):
    """Nothing handles it."""


def _cut(*_: object, **__: object) -> None:
    raise PowerCutError


#: What is called next when it happens.
STEPS = {
    "before our file is there": (StateStore, "open"),
    "before the transaction": (take_over, "_import"),
    "within the transaction": (take_over, "put_peers"),
    "before the file is renamed": (take_over, "rename"),
    "before that is noted": (StateStore, "set_or_defer"),
}


def _only_once(patch: pytest.MonkeyPatch) -> None:
    first = [take_over.rename]

    def rename(path: Path, to: Path) -> None:
        (first.pop() if first else _cut)(path, to)

    patch.setattr(take_over, "rename", rename)


@pytest.mark.parametrize("at", STEPS)
@pytest.mark.parametrize("undone", [True, False], ids=["an error", "power is cut"])
def test_an_interrupted_take_over_resumes(
    at: str,
    undone: bool,
    left: Path,
    files: HostFiles,
    prefix: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(*STEPS[at], _cut)
        if not undone and at != "before the file is renamed" and left == state_path(prefix):
            _only_once(patch)  # undoing it does not happen either
        try:
            open_state(prefix, wanted(files)).close()
        except PowerCutError:
            pass
        else:
            assert left == state_path(prefix), "there nothing is noted"
    with open_state(prefix, wanted(files)) as store:
        assert_ours(store)
    assert left.with_name(left.name + ".adopted").exists()
    assert left == state_path(prefix) or not left.exists()


@pytest.mark.parametrize("at", ["before our file is there", "within the transaction"])
def test_a_failed_take_over_in_place_is_undone(
    at: str, files: HostFiles, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = leave(state_path(prefix))
    before = path.read_bytes()
    monkeypatch.setattr(*STEPS[at], _cut)
    with pytest.raises(PowerCutError):
        open_state(prefix, wanted(files))
    assert names(path.parent) == [path.name]
    assert path.read_bytes() == before


@pytest.mark.parametrize(
    ("adoption", "complaint"),
    [
        ({"name": OTHER}, rf"--name: .* peer {NAME}, this node would be {OTHER}; give --name"),
        (
            {"universe": Cidr.parse("10.32.0.0/12").range},
            r"--ipalloc-range: .* of Weave Net has the range 10.40.0.0/16; give that, or",
        ),
    ],
)
def test_state_of_another_name_or_range_is_refused(
    adoption: dict[str, object], complaint: str, left: Path, files: HostFiles, prefix: str
) -> None:
    with pytest.raises(ConfigError, match=complaint):
        open_state(prefix, wanted(files, **adoption))  # type: ignore[arg-type]
    assert left.name in names(left.parent)
    with open_state(prefix, wanted(files)) as store:
        assert_ours(store)


def test_without_allocation_the_range_is_kept_for_later(
    elsewhere: Path, files: HostFiles, prefix: str
) -> None:
    with open_state(prefix, wanted(files, universe=None)) as store:
        assert_ours(store)
    assert not elsewhere.exists()


def test_a_node_with_an_allocation_of_its_own_keeps_it(
    elsewhere: Path, files: HostFiles, prefix: str
) -> None:
    with StateStore.open(prefix) as store:
        IpamStore(store).commit(IpamChange(identity=Identity(OTHER, RANGE)))
    elsewhere.write_bytes(elsewhere.read_bytes()[:5000])  # nor is it looked at
    with open_state(prefix, wanted(files, "/weavedb/weavedata.db")) as store:
        assert IpamStore(store).load().entries == ()
    assert elsewhere.exists()


def test_an_empty_adopt_db_skips_the_file(left: Path, files: HostFiles, prefix: str) -> None:
    if left == state_path(prefix):
        with pytest.raises(ConfigError, match="or choose another prefix"):
            open_state(prefix, wanted(files, ""))
    else:
        with open_state(prefix, wanted(files, "")) as store:
            assert store.name() is None
    assert left.exists()


def test_a_name_alone_is_no_allocation(elsewhere: Path, files: HostFiles, prefix: str) -> None:
    with StateStore.open(prefix) as store:
        store.set_name(OTHER)
        store.set_peers(["host1"])
    with open_state(prefix, wanted(files)) as store:
        assert store.name() == NAME
        assert store.peers() == ["host1"], "the user's"
    assert not elsewhere.exists()


def test_a_router_without_a_ring_leaves_its_name(root: Path, files: HostFiles, prefix: str) -> None:
    path = leave(root / "weavedb/weavedata.db", {k: VALUES[k] for k in (b"version", b"peername")})
    with open_state(prefix, wanted(files)) as store:
        assert store.name() == NAME
        assert IpamStore(store).identity() is None
        store.set_name(OTHER)
    assert not path.exists()
    leave(path)
    with open_state(prefix, wanted(files)) as store:
        assert store.name() == OTHER, "once"


def test_after_reset_nothing_comes_back(left: Path, files: HostFiles, prefix: str) -> None:
    open_state(prefix, wanted(files)).close()
    remove_state(prefix)
    take_over.adopted_path(state_path(prefix)).unlink(missing_ok=True)  # as weft reset does
    with open_state(prefix, wanted(files)) as store:
        assert store.name() is None
    assert left.with_name(left.name + ".adopted").exists() or left == state_path(prefix)


def test_a_file_that_cannot_be_renamed_is_not_imported(
    elsewhere: Path, files: HostFiles, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.access", lambda *_: False)  # root may write wherever it is possible
    with pytest.raises(ConfigError, match=r"cannot rename .*, and Weave Net must not start with"):
        open_state(prefix, wanted(files))
    with StateStore.open(prefix) as store:
        assert store.name() is None
    assert elsewhere.exists()


@pytest.mark.slow
def test_on_the_command_line(elsewhere: Path, root: Path, tmp_path: Path) -> None:
    where = ("--host-root", str(root), "--db-prefix", f"{tmp_path}/x-", "--weave-bridge", "none")
    for _ in range(2):
        done = weft("launch", "--print-peer-name", "--adopt", *where)
        assert (done.stdout, done.stderr) == (f"{NAME}\n", "")
    assert elsewhere.exists(), "printing takes nothing over"
    elsewhere.replace(tmp_path / "x-data.db")
    done = weft("launch", "--print-peer-name", "--adopt", *where)
    assert done.stdout == f"{NAME}\n"
    done = weft("control", "--adopt-db", "/x", "--http-addr", "", *where)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == "weft: --adopt-db: the file is taken over only with --adopt; give both\n"


def test_weave_net_has_served_a_node_of_kubernetes_in_between(
    root: Path, files: HostFiles, prefix: str
) -> None:
    """After a rollback and a second migration the state is the one that Weave Net had last."""
    place = root / "var/lib/weave/weave-netdata.db"
    pods = wanted(files, has_pods=True)
    leave(place)
    with open_state(prefix, pods) as store:
        outdated = Allocation(Cidr.parse("10.40.0.9/16").addr, 16, "ended since", False)
        IpamStore(store).commit(IpamChange(allocations=(outdated,)))
    with open_state(prefix, pods) as store:
        assert IpamStore(store).ident_at(outdated.addr) == "ended since"
    leave(place)
    open_state(prefix, wanted(files)).close()
    assert place.exists(), "elsewhere the user has to say so"
    with open_state(prefix, pods) as store:
        assert_ours(store)
        assert IpamStore(store).ident_at(outdated.addr) is None
    assert names(place.parent) == [f"{place.name}.adopted"]
    leave(place, {key: VALUES[key] for key in (b"version", b"peername")})
    with open_state(prefix, pods) as store:
        assert IpamStore(store).identity() is None, "it never received a ring"


GONE, LIVES, ENDED = ("a" * 64, "b" * 64, "c" * 64)


def test_addresses_of_removed_sandboxes_are_released(tmp_path: Path) -> None:
    allocations = [
        Allocation(number, 12, ident, False) for number, ident in enumerate((GONE, LIVES))
    ]
    record_pods(tmp_path, [*allocations, Allocation(9, 12, ENDED, False)])
    one = Watched(tmp_path)
    one.sandboxes = {LIVES}
    one.calls.end(call(ENDED))  # the runtime's own DEL is of the same pod
    assert one.poll(0) == []
    assert one.poll(SANDBOX_GRACE_S) == [GONE]


def test_only_pods_are_recorded(tmp_path: Path) -> None:
    """Neither the bridge, nor a container that `weave attach` was called for, nor a name."""
    idents = {"weave:expose": False, "_": False, "web": False, GONE: True}
    record_pods(tmp_path, [Allocation(n, 12, *item) for n, item in enumerate(idents.items())])
    assert not (tmp_path / PODS_DIRECTORY).exists()


@pytest.mark.parametrize("has_pods", [True, False])
def test_the_state_file_of_a_node_of_kubernetes(
    root: Path, files: HostFiles, prefix: str, has_pods: bool
) -> None:
    values = VALUES | {
        b"ownedAddresses": encode_owned([Allocation(0x0A280002, 16, CONTAINER, False)])
    }
    leave(root / "var/lib/weave/weave-netdata.db", values)
    open_state(prefix, wanted(files, has_pods=has_pods)).close()
    followed = [
        path.name.partition("@")[0] for path in Path(prefix).parent.glob(f"{PODS_DIRECTORY}/*")
    ]
    assert followed == ([CONTAINER] if has_pods else [])


def test_an_unwritable_disk_is_reported(tmp_path: Path) -> None:
    (tmp_path / PODS_DIRECTORY).write_text("in the way")
    with pytest.raises(ConfigError, match="--db-prefix: cannot write to"):
        record_pods(tmp_path, [Allocation(1, 12, GONE, False)])
