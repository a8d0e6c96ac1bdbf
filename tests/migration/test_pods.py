"""Pods that hold addresses of Weave Net's: followed until their runtime has them no more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cni.calls.watched import Watched, call
from tests.migration.bolt_file import CONTAINER, VALUES, owned
from tests.migration.shapes import leave, wanted
from weftnet.base.errors import ConfigError
from weftnet.cni.orphans import GRACE_S, PODS_DIRECTORY
from weftnet.host.files import HostFiles
from weftnet.ipam.store import Allocation
from weftnet.migration.take_over import open_state, record_pods

GONE, LIVES, ENDED = ("a" * 64, "b" * 64, "c" * 64)


def test_addresses_of_removed_sandboxes_are_released(tmp_path: Path) -> None:
    allocations = [
        Allocation(number, 12, ident, False) for number, ident in enumerate((GONE, LIVES))
    ]
    record_pods(tmp_path, [*allocations, Allocation(9, 12, ENDED, False)])
    (tmp_path / PODS_DIRECTORY).rename(tmp_path / "pods")
    one = Watched(tmp_path)
    one.sandboxes = {LIVES}
    one.calls.end(call(ENDED))  # the runtime's own DEL is of the same pod
    assert one.poll(0) == []
    assert one.poll(GRACE_S) == [GONE]


def test_only_pods_are_recorded(tmp_path: Path) -> None:
    """Neither the bridge, nor a container that `weave attach` was called for, nor a name."""
    idents = {"weave:expose": False, "_": False, "web": False, GONE: True}
    record_pods(tmp_path, [Allocation(n, 12, *item) for n, item in enumerate(idents.items())])
    assert not (tmp_path / PODS_DIRECTORY).exists()


@pytest.mark.parametrize("has_pods", [True, False])
def test_the_state_file_of_a_node_of_kubernetes(
    root: Path, files: HostFiles, prefix: str, has_pods: bool
) -> None:
    values = VALUES | {b"ownedAddresses": owned([Allocation(0x0A280002, 16, CONTAINER, False)])}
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
