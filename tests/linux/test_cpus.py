"""Tests of how the number of usable CPUs is read from the kernel's files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from weftnet.linux.cpus import usable_cpus

V2 = "30 24 0:26 {root} {place} rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
V1 = "33 25 0:29 {root} {place} rw - cgroup cgroup rw,cpu,cpuacct\n"
OTHERS = "22 1 8:1 / / rw - ext4  rw\n34 25 0:30 / /none rw - cgroup cgroup rw,cpuset\n"


@pytest.mark.parametrize(
    ("mount", "root", "groups", "files", "cpus"),
    [
        pytest.param(V2, "/", "0::/a/b", {"a/b/cpu.max": "max 100000"}, 32, id="no quota"),
        pytest.param(V2, "/", "0::/a/b", {"a/b/cpu.max": "250000 100000"}, 3, id="rounded up"),
        pytest.param(V2, "/", "0::/a", {"a/cpu.max": "5000 100000"}, 1, id="a fraction"),
        pytest.param(V2, "/", "0::/a", {"a/cpu.max": "9900000 100000"}, 32, id="above the mask"),
        pytest.param(
            V2,
            "/",
            "0::/a/b",
            {"a/b/cpu.max": "800000 100000", "a/cpu.max": "200000 100000"},
            2,
            id="a parent's",
        ),
        pytest.param(V2, "/", "0::/", {"cpu.max": "400000 100000"}, 4, id="cgroup namespace"),
        pytest.param(V2, "/", "0::/../b", {"cpu.max": "400000 100000"}, 32, id="outside of it"),
        pytest.param(
            V1,
            "/docker/1",
            "5:cpuset:/x\n4:cpu,cpuacct:/docker/1\n0::/",
            {"cpu.cfs_quota_us": "150000", "cpu.cfs_period_us": "50000"},
            3,
            id="v1 in a container",
        ),
        pytest.param(
            V1,
            "/",
            "4:cpu,cpuacct:/",
            {"cpu.cfs_quota_us": "-1", "cpu.cfs_period_us": "100000"},
            32,
            id="v1 without a quota",
        ),
    ],
)
def test_the_lowest_limit_counts(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    mount: str,
    root: str,
    groups: str,
    files: dict[str, str],
    cpus: int,
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(32)))
    place = tmp_path / "c group"
    for name, text in files.items():
        (place / name).parent.mkdir(parents=True, exist_ok=True)
        (place / name).write_text(f"{text}\n")
    (tmp_path / "cgroup").write_text(f"{groups}\n")
    escaped = str(place).replace(" ", "\\040")
    (tmp_path / "mountinfo").write_text(OTHERS + mount.format(root=root, place=escaped))
    assert usable_cpus(tmp_path) == cpus


def test_without_proc_the_affinity_counts(tmp_path: Path) -> None:
    assert usable_cpus(tmp_path) == len(os.sched_getaffinity(0))
    assert 1 <= usable_cpus() <= usable_cpus(tmp_path)


def test_the_mounts_are_read_again_only_after_a_move(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(32)))
    (tmp_path / "mountinfo").write_text(V2.format(root="/", place=tmp_path))
    (tmp_path / "cgroup").write_text("0::/\n")
    assert usable_cpus(tmp_path) == 32
    (tmp_path / "mountinfo").write_text("")
    (tmp_path / "cpu.max").write_text("200000 100000")
    assert usable_cpus(tmp_path) == 2
    (tmp_path / "cgroup").write_text("0::/moved\n")
    assert usable_cpus(tmp_path) == 32
