"""Helpers that create Weave Net's files, decode their values, and build a take-over's settings."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from tests.migration.bolt_file import VALUES, bolt_file
from weftnet.base.names import PeerName
from weftnet.host.files import HostFiles
from weftnet.ipam.address import Cidr, Range
from weftnet.migration.take_over import Adoption
from weftnet.migration.weave_file import WeaveState


def leave(path: Path, values: Mapping[bytes, bytes] = VALUES) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(bolt_file(values))
    return path


def names(directory: Path) -> list[str]:
    return sorted(each.name for each in directory.iterdir())


OTHER = PeerName.parse("ce:09:00:00:00:09")
RANGE = Cidr.parse("10.40.0.0/16").range


def wanted(
    files: HostFiles,
    given: str | None = None,
    *,
    name: PeerName | None = None,
    universe: Range | None = RANGE,
    has_pods: bool = False,
) -> Adoption:
    """``name``: of a node that has one anyhow, by ``--name`` or its bridge."""
    return Adoption(files, given, lambda left: name or left or OTHER, universe, has_pods)


def decoded(**changed: bytes | None) -> WeaveState:
    values = VALUES | {key.encode(): value for key, value in changed.items() if value is not None}
    gone = {key.encode() for key, value in changed.items() if value is None}
    return WeaveState.decode(bolt_file({k: v for k, v in values.items() if k not in gone}))
