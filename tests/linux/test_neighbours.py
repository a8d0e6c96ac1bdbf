"""Tests of raising the limits of the neighbour tables, on copies of the kernel's files."""

from __future__ import annotations

from pathlib import Path

import pytest

from weftnet.linux.settings.neighbours import raise_limits

DEFAULT, RAISED = (512, 1024), (131072, 262144)


@pytest.mark.parametrize("own", [DEFAULT, (), (512, 4096), (256, 1024), (1 << 20, 1 << 21)])
@pytest.mark.parametrize("families", [("ipv4", "ipv6"), ("ipv6", "ipv4")])
def test_only_the_kernels_default_limits_are_raised(
    tmp_path: Path, families: tuple[str, str], own: tuple[int, ...]
) -> None:
    directories = [tmp_path / family / "neigh/default" for family in families]
    for directory, limits in zip(directories, (DEFAULT, own), strict=True):
        directory.mkdir(parents=True)
        for number, limit in enumerate(limits, 2):
            (directory / f"gc_thresh{number}").write_text(f"{limit}\n")
    done, failed = raise_limits(tmp_path)
    found = [
        tuple(int(path.read_text()) for path in sorted(each.iterdir())) for each in directories
    ]
    assert found == [RAISED, RAISED if own == DEFAULT else own]
    assert (len(done), failed) == (2 * found.count(RAISED), [])
