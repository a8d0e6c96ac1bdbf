"""Tests that ``--file`` finds the same files as ``kubectl apply -f``."""

from __future__ import annotations

import io
import os
import sys
import threading
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest

from tests.policy.world import policy
from weftnet.base.errors import ConfigError
from weftnet.policy.files.sources import FILE_LEN_MAX, is_manifest_path, load_manifests


@pytest.fixture(autouse=True)
def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a directory with an application; each policy has the name of its file."""
    monkeypatch.chdir(tmp_path)
    Path("app/deep/deeper").mkdir(parents=True)
    Path("app/deep/loop").symlink_to("..")
    for name in ("b.yml", "a.yaml", "c.json", "d.txt", "deep/deeper/e.yaml"):
        Path("app", name).write_text(policy("podSelector: {}", Path(name).stem))


def names(*paths: str, recursive: bool = False) -> str:
    return "".join(each.name for each in load_manifests(paths, recursive=recursive).policies)


def test_directories() -> None:
    assert names("app") == "abc"
    assert names("app", recursive=True) == "abce"
    assert load_manifests(["app"], recursive=True).notes == []
    (note,) = load_manifests(["app"]).notes
    assert (
        note == "app/deep: the manifests of this subdirectory are left out; --recursive reads them"
    )


def test_files_lists_and_patterns() -> None:
    assert names("app/d.txt", "app/a.yaml") == names("app/d.txt,app/a.yaml") == "da"
    assert names("app/*.y*ml") == "ab"


def test_a_kustomization_is_left_out_with_a_note() -> None:
    Path("app/kustomization.yaml").write_text("resources: [a.yaml]")
    (note,) = load_manifests(["app"], recursive=True).notes
    assert note.startswith("app/kustomization.yaml: a kustomization is not applied")


def test_standard_input(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(Path("app/d.txt").read_bytes())))
    assert names("app", "-") == "abcd"


def test_a_url(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory="app")) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            url = f"http://127.0.0.1:{server.server_port}"
            assert names(f"{url}/a.yaml") == "a"
            with pytest.raises(ConfigError) as caught:
                names(f"{url}/x.yaml?token=secret")
            assert str(caught.value) == f"--file: {url}/x.yaml: file not found"
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("gone.yaml", "--file: gone.yaml: no such file or directory"),
        ("app/*.xml", "--file: app/*.xml: no such file or directory"),
        (
            "app/deep",
            (
                "--file: app/deep: it has no manifest (.json, .yaml, .yml); --recursive reads its "
                "subdirectories"
            ),
        ),
        (
            "/dev/zero",
            "/dev/zero: it is not text in UTF-8: control characters are not allowed (byte 0)",
        ),
    ],
)
def test_what_cannot_be_read(path: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        names(path)
    assert str(caught.value) == message


def test_a_file_beyond_the_limit_is_refused_unread() -> None:
    os.truncate("app/a.yaml", FILE_LEN_MAX + 1)
    with pytest.raises(ConfigError, match=r"a\.yaml: it is too large; a file may have 4 GiB"):
        names("app")


def test_files_are_distinguished_from_pods() -> None:
    words = ("app/a.yaml", "app/deep/", "app/deep", "app/x.yaml", "80", "a" * 5000 + ".yaml")
    assert list(filter(is_manifest_path, words)) == ["app/a.yaml", "app/deep/"]
