"""Helpers that unpack the nft of a Debian release or of our image into a directory for PATH."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path

import pytest

from tests.tree import ROOT
from tests.versions.programs import STORE

_KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")


def of_debian(suite: str) -> Path:
    """Unpack the nft of a suite once, with the suite's own libraries."""
    home = STORE / f"nft-{suite}"
    if not (home / "bin/nft").exists():
        root = home / "root"
        shutil.rmtree(home, ignore_errors=True)
        _write_command(home, *unpack(suite, "nftables", root), root / "usr/sbin/nft")
    return home / "bin"


def unpack(suites: str, names: str, root: Path) -> tuple[str, ...]:
    """Unpack packages and their dependencies once; return the command that runs their programs.

    Both lists are separated by spaces. The named packages come from whichever suite has their
    newest version, even if that is experimental.
    """
    if not (done := root / ".unpacked").exists():
        root.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory() as work:
            for package in _download(suites, names, Path(work)):
                subprocess.run(["dpkg-deb", "--extract", package, root], check=True)
        done.touch()
    loader = next(root.glob("**/lib/*-linux-gnu/ld-linux*"))
    return str(loader), "--library-path", ":".join(map(str, root.glob("**/lib/*-linux-gnu")))


def _download(suites: str, names: str, work: Path) -> list[Path]:
    """Download packages and their dependencies, apart from the state of this machine's apt."""
    query = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    archives = subprocess.check_output(query, text=True).split() if _KEYRING.exists() else []
    if not archives:
        pytest.skip("needs an apt with Debian's archive")
    for name in ("lists", "archives"):
        (work / name / "partial").mkdir(parents=True)
    (work / "status").touch()
    source = f"deb [signed-by={_KEYRING} target=Packages] {archives[0]}"
    (work / "sources.list").write_text("".join(f"{source} {one} main\n" for one in suites.split()))
    (work / "preferences").write_text(f"Package: {names}\nPin: version *\nPin-Priority: 500\n")
    (work / "apt.conf").write_text(
        "#clear APT::Update;\n"
        f'Dir::Cache "{work}"; Dir::State "{work}"; Dir::State::status "{work}/status";\n'
        f'Dir::Etc::SourceList "{work}/sources.list"; Dir::Etc::SourceParts "-";\n'
        f'Dir::Etc::Preferences "{work}/preferences";\n'
    )
    apt = ["apt-get", "-qq", "-c", work / "apt.conf"]
    subprocess.run([*apt, "update"], check=True)
    download = ["install", "--download-only", "--no-install-recommends", *names.split()]
    subprocess.run([*apt, *download], check=True)
    return list(work.glob("archives/*.deb"))


def of_image(home: Path) -> Path:
    """Unpack the image of ``make image`` below ``home``; its nft runs with it as the root."""
    archive, root = ROOT / "build/weftnet.tar", home / "root"
    if not archive.exists():
        pytest.skip("needs the image: make image")
    for name in ("dev", "proc"):
        (root / name).mkdir(parents=True)
    (root / "dev/stdin").symlink_to("/proc/self/fd/0")
    extract = ["tar", "-xzC", root, "--anchored", "--exclude=dev", "--exclude=opt"]
    with tarfile.open(archive) as image:

        def read(entry: dict[str, str]) -> bytes:
            return image.extractfile(f"blobs/{entry['digest'].replace(':', '/')}").read()

        (manifest,) = json.load(image.extractfile("index.json"))["manifests"]
        for layer in json.loads(read(manifest))["layers"]:
            subprocess.run(extract, input=read(layer), check=True)
    _write_command(home, shutil.which("unshare"), "--mount-proc", "--root", root, "/usr/sbin/nft")
    return home / "bin"


def _write_command(home: Path, *argv: str | Path) -> None:
    command = home / "bin/nft"
    command.parent.mkdir()
    command.write_text(f'#!/bin/sh\nulimit -c 0\nexec {shlex.join(map(str, argv))} "$@"\n')
    command.chmod(0o755)
