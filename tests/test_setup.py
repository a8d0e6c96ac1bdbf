"""Tests that tools/setup.sh does no harm to a machine.

The real apt and dpkg work on dummy packages in a separate root directory.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.tree import GIT, IS_CLONE, ROOT, sources

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

#: What debhelper writes for a package with a service.
_POSTINST = """#!/bin/sh -e
deb-systemd-helper enable stand-in.service
for name in deb-systemd-invoke invoke-rc.d update-rc.d; do command -v $name; done >"$DPKG_ROOT/ran"
"""
_SERVICE = {
    "DEBIAN/postinst": _POSTINST,
    "lib/systemd/system/stand-in.service": "[Install]\nWantedBy=multi-user.target\n",
}


class Tree:
    """A copy of the set-up's scripts, with a cache of its own."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "tree"
        for file in sources(
            "tools", "Makefile", ".python-version", "*.lock", "weftnet/base/version.py"
        ):
            copy = self.path / file.relative_to(ROOT)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)
        self.environ = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "WEFT_CACHE": f"{directory}/cache"}

    def run(self, *argv: str | Path, status: int = 0) -> str:
        done = subprocess.run(
            argv, cwd=self.path, env=self.environ, capture_output=True, text=True, check=False
        )
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr

    def with_cache(self, script: str, status: int = 0) -> str:
        return self.run("bash", "-ec", f"source tools/cache.sh; {script}", status=status).strip()


class Debian(Tree):
    """A tree whose apt and dpkg know nothing of this machine, and have Docker's own packages."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.root = root = directory / "root"
        self.archive = directory / "archive"
        self.archive.mkdir()
        for name in ("apt.conf.d", "preferences.d", "sources.list.d"):
            (root / "etc/apt" / name).mkdir(parents=True)
        for name in ("var/lib/dpkg", "var/lib/apt", "var/cache/apt", "var/log/apt"):
            (root / name).mkdir(parents=True)
        (root / "etc/apt/sources.list").write_text(f"deb [trusted=yes] copy:{self.archive} ./\n")
        (root / "var/lib/dpkg/status").touch()
        (root / "apt.conf").write_text(
            f'Dir "{root}"; Dir::State::status "{root}/var/lib/dpkg/status";\n'
            f'DPkg::Options {{ "--root={root}"; "--log={root}/log"; '
            '"--force-script-chrootless"; };\n'
        )
        self.environ |= {
            "APT_CONFIG": f"{root}/apt.conf",
            "DPKG_ADMINDIR": f"{root}/var/lib/dpkg",
            "PATH": f"{root}/usr/bin:{self.environ['PATH']}",
        }
        self.offer("docker-ce", "Depends: containerd.io\n")
        self.offer("containerd.io", "Conflicts: containerd\n", {"usr/bin/runtime": "#!/bin/sh\n"})
        self.offer("containerd", "", {"usr/bin/runtime": "#!/bin/sh\n"})
        self.offer("harmless")
        self.run("apt-get", "update")
        self.run("apt-get", "install", "--yes", "docker-ce")

    def offer(self, name: str, fields: str = "", files: dict[str, str] | None = None) -> None:
        control = f"Package: {name}\nVersion: 1\nArchitecture: all\n{fields}"
        control += "Maintainer: test\nDescription: a stand-in\n"
        for path, text in {"DEBIAN/control": control, **(files or {})}.items():
            file = self.archive / name / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
            file.chmod(0o755)
        self.run("dpkg-deb", "--build", self.archive / name)
        data = (self.archive / f"{name}.deb").read_bytes()
        with (self.archive / "Packages").open("a") as index:
            index.write(f"{control}Filename: ./{name}.deb\nSize: {len(data)}\n")
            index.write(f"SHA256: {hashlib.sha256(data).hexdigest()}\n\n")

    def set_up(self, needs: str, status: int = 0) -> str:
        with (self.path / "tools/setup/needs.sh").open("a") as file:
            file.write(f"add_needs() {{ {needs}; }}\n")
        return self.run("tools/setup.sh", "stand-in", status=status)

    def changes(self) -> set[str]:
        """Return the packages that were installed or removed."""
        listed = self.run("dpkg-query", "-W", "-f=${Package}:${db:Status-Status} ").split()
        installed = {each.partition(":")[0] for each in listed if each.endswith(":installed")}
        return installed ^ {"docker-ce", "containerd.io"}


@pytest.fixture
def tree(tmp_path: Path) -> Tree:
    return Tree(tmp_path)


@pytest.fixture
def debian(tmp_path: Path) -> Debian:
    if shutil.which("apt-get") is None:
        pytest.skip("needs apt")
    return Debian(tmp_path)


@pytest.mark.root
def test_a_conflict_removes_nothing(debian: Debian) -> None:
    assert "docker-ce" in debian.set_up("required=(harmless containerd)", status=1)
    assert debian.changes() == set()
    assert "without containerd" in debian.set_up("optional=(containerd harmless)")
    assert debian.changes() == {"harmless"}


@pytest.mark.root
def test_without_skips_everything_is_needed(debian: Debian) -> None:
    debian.environ["WEFT_NO_SKIPS"] = "1"
    assert "docker-ce" in debian.set_up("optional=(harmless containerd)", status=1)
    assert "needs unknown" in debian.set_up("optional=(harmless) unpacked=(unknown)", status=1)
    assert debian.set_up("unpacked=('unknown?')") == ""
    assert debian.changes() == set()


@pytest.mark.root
def test_a_program_that_is_there_is_used(debian: Debian) -> None:
    assert debian.set_up("required=(containerd:runtime) unpacked=(containerd:runtime)") == ""
    assert list((debian.path / "build/bin").iterdir()) == []


@pytest.mark.root
def test_the_plan_comes_first_and_a_server_is_only_unpacked(debian: Debian) -> None:
    debian.offer("libserver")
    debian.offer("server", "Depends: libserver\n", {"usr/bin/stand-in": "#!/bin/sh\necho ran"})
    needs = "required=(harmless) unpacked=(server:stand-in)"
    _, installs, unpacks, *_ = debian.set_up(needs).splitlines()
    assert installs.endswith(": harmless libserver")
    assert unpacks.endswith(": server")
    assert debian.changes() == {"harmless", "libserver"}
    assert debian.set_up(needs) == ""

    shutil.rmtree(debian.path / "build")
    (debian.archive / "server.deb").unlink()  # a new checkout takes it from the cache
    debian.set_up(needs)
    assert debian.run("build/bin/stand-in") == "ran\n"


@pytest.mark.root
def test_no_service_is_enabled_or_started(debian: Debian) -> None:
    debian.offer("server", "", _SERVICE)
    enabled = debian.root / "etc/systemd/system/multi-user.target.wants/stand-in.service"
    debian.set_up("required=(server)")
    assert debian.changes() == {"server"}
    assert not enabled.is_symlink()
    starters = (debian.root / "ran").read_text().splitlines()
    assert {Path(each).parent for each in starters} == {debian.path / "build/no-service"}

    debian.run("apt-get", "install", "--yes", "--reinstall", "server")
    assert enabled.is_symlink()  # the test can fail


@pytest.mark.root
def test_systemd_does_not_come_along(debian: Debian) -> None:
    debian.offer("systemd")
    debian.offer("browser", "Depends: systemd | harmless\n")
    debian.set_up("optional=(browser)")
    assert debian.changes() == {"browser", "harmless"}


@pytest.mark.netns
@pytest.mark.parametrize(
    ("restricted", "cause"),
    [
        ("setpriv --bounding-set=-net_admin --inh-caps=-all", "NET_ADMIN"),
        ("setpriv --bounding-set=-sys_admin --inh-caps=-all", "namespaces"),
        ("mount -t tmpfs tmpfs /dev/net &&", "/dev/net/tun"),
        ("setpriv --reuid=65534", "needs root"),
    ],
)
def test_the_demo_refuses_in_one_line(debian: Debian, restricted: str, cause: str) -> None:
    # in /mnt, since other users cannot enter pytest's directories
    script = f"mount --bind . /mnt && cd /mnt && {restricted} tools/setup.sh demo"
    (line,) = debian.run("unshare", "--mount", "sh", "-c", script, status=1).splitlines()
    assert cause in line
    assert not (debian.path / "build").exists()


def test_no_target_installs_a_container_runtime(tree: Tree) -> None:
    script = """
        source tools/common.sh; source tools/setup/needs.sh; source tools/setup/python.sh
        require_root() { :; }; require_nodes() { :; }
        targets=$(sed -nE 's|^\\s+@?tools/setup.sh||p' Makefile tools/suite.sh)
        for target in $targets; do add_needs "$target"; done
        echo "${required[@]%%[?:]*}" "${optional[@]%%[?:]*}"
    """
    installed = set(tree.run("bash", "-ec", script).split())
    assert "gcc" in installed
    assert not installed & {"containerd", "docker.io", "podman", "runc", "systemd-container"}


def test_a_failed_build_leaves_no_cache_entry(tree: Tree) -> None:
    entry = Path(tree.with_cache('use_entry a key; echo "$entry"; fill_entry false', status=1))
    assert not entry.exists()
    tree.with_cache("use_entry a key; fill_entry true; fill_entry false")
    assert entry.exists()


@pytest.mark.parametrize(("age_days", "is_kept"), [(29.9, True), (30.1, False)])
def test_debians_files_are_renewed_by_their_age(tree: Tree, age_days: float, is_kept: bool) -> None:
    stamp = tree.with_cache('archive_date >/dev/null; echo "$cache/archive-date"')
    made = time.time() - age_days * 86400
    os.utime(stamp, (made, made))
    assert (tree.with_cache("archive_date") == time.strftime("%F", time.gmtime(made))) is is_kept


def test_only_unused_cache_entries_expire(tree: Tree) -> None:
    old, locked, new = (
        Path(tree.with_cache(f'use_entry a {key}; fill_entry true; echo "$entry"')) for key in "123"
    )
    for entry in (old, locked, new):
        os.utime(f"{entry}.lock", (0, 0))
    tree.with_cache("use_entry a 3")
    with Path(f"{locked}.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        tree.with_cache("remove_entries -mtime +30")
    assert [each.exists() for each in (old, locked, new)] == [False, True, True]
    tree.run("make", "clean-cache")
    assert [each for each in new.parent.iterdir() if each.is_dir()] == []


@pytest.mark.skipif(not IS_CLONE, reason="needs git and a clone")
def test_make_restores_the_modes_and_links_that_a_zip_lost(tree: Tree) -> None:
    listed = subprocess.check_output([*GIT, "ls-files", "--stage"], text=True).splitlines()
    special = [line.split("\t")[1] for line in listed if not line.startswith("100644")]
    for name in special:
        file, copy = ROOT / name, tree.path / name
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(str(file.readlink()) if file.is_symlink() else file.read_text())
        copy.chmod(0o644)
    tree.run("make", "help")
    for name in special:
        file, copy = ROOT / name, tree.path / name
        if file.is_symlink():
            assert copy.readlink() == file.readlink()
        else:
            assert os.access(copy, os.X_OK), name
