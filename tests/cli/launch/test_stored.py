"""Tests of which options a launch uses and stores, and what it prints about them."""

from __future__ import annotations

from pathlib import Path

import pytest
import typer

from weftnet.base.errors import ConfigError
from weftnet.cli.launch.stored import Edit, Launch, Stored
from weftnet.cli.main import app
from weftnet.options.node import LaunchOptions

STORED = "h2 --password-file /pw --mtu 1400"


def launch(directory: Path, stored: str, typed: str) -> tuple[str, list[str]]:
    """Return the options to store, and the printed lines."""
    path = directory / "weft.env"
    path.write_text(f'WEFT_ARGS="{stored}"\n')
    context = typer.main.get_command(app).commands["launch"].make_context("launch", typed.split())
    found = Launch.of(context, LaunchOptions(**context.params), Stored(path))
    lines = [line for message in found.describe(is_stored=True) for line in message]
    return " ".join(found.arguments), [" ".join(line.split()) for line in lines]


@pytest.mark.parametrize(
    ("typed", "stored", "changes"),
    [
        ("-d", STORED, []),
        ("-d --mtu=1400 h2 --password-file=/pw", STORED, []),
        ("-d --no-password", "--mtu=1400 h2", ["removed: --password-file=/pw"]),
        (
            "-d h2 h3 --password-file /pw --port 6783 --no-stored-options",
            "--port=6783 --password-file=/pw h2 h3",
            ["removed: --mtu=1400", "added: peer h3", "added: --port=6783"],
        ),
        (
            "-d --no-stored-options",
            "",
            ["removed: --password-file=/pw", "removed: --mtu=1400", "removed: peer h2"],
        ),
    ],
)
def test_changes(tmp_path: Path, typed: str, stored: str, changes: list[str]) -> None:
    arguments, lines = launch(tmp_path, STORED, typed)
    assert arguments == stored
    assert [line for line in lines if line.startswith(("added", "removed"))] == changes


@pytest.mark.parametrize("word", ["--no-multicast-snooping", "--no-multicast-snooping=true"])
def test_an_upgrade_removes_the_option_for_snooping(tmp_path: Path, word: str) -> None:
    path = tmp_path / "weft.env"
    path.write_text(before := f'# ours\nWEFT_ARGS="--mtu 1400 {word} h2"\n')
    upgrade = Launch(stored := Stored(path), Edit())
    upgrade.save()
    assert path.read_text() == '# ours\nWEFT_ARGS="--mtu 1400 h2"\n'
    stored.restore()
    assert path.read_text() == before


def test_a_standby_that_resumes_keeps_the_options_but_not_the_peers(tmp_path: Path) -> None:
    words = set(launch(tmp_path, STORED, "--resume --standby")[0].split())
    assert words == {"--password-file=/pw", "--mtu=1400", "--resume", "--standby"}


def test_a_variable_changes_one_option(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WEAVE_MTU", "1300")
    arguments, lines = launch(tmp_path, STORED, "-d")
    assert arguments == "--password-file=/pw --mtu=1300 h2"
    assert lines[-2:] == ["removed: --mtu=1400", "added: --mtu=1300"]


@pytest.mark.parametrize("typed", ["-d", "-d h2 --password hush2 --no-stored-options"])
def test_no_password_is_printed(tmp_path: Path, typed: str) -> None:
    arguments, lines = launch(tmp_path, "--password hush", typed)
    assert "--password=..." in str(lines)
    assert "hush" not in str(lines)
    assert "hush2" not in arguments


def test_invalid_options_can_be_replaced(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"weft\.env: No such option.*--mut"):
        launch(tmp_path, "--mut 1400", "-d")
    assert launch(tmp_path, "--mut 1400", "-d --no-stored-options --mtu 1400")[0] == "--mtu=1400"


def test_the_file_keeps_its_mode_and_its_link(tmp_path: Path) -> None:
    target, link = tmp_path / "target", tmp_path / "weft.env"
    target.write_bytes(b"export WEFT_ARGS=h2\r\n")
    target.chmod(0o640)
    link.symlink_to(target)
    stored = Stored(link)
    stored.save(["h3"])
    assert (target.read_text(), target.stat().st_mode & 0o777) == ('WEFT_ARGS="h3"\n', 0o640)
    stored.restore()
    assert link.read_bytes() == b"export WEFT_ARGS=h2\r\n"


def test_an_edit_by_somebody_else_outlasts_save_and_restore(tmp_path: Path) -> None:
    (path := tmp_path / "weft.env").write_text("WEFT_ARGS=h2\n")
    stored = Stored(path)
    path.write_text("WEFT_ARGS=h2\n# first\n")
    stored.save(["h3"])
    assert path.read_text() == 'WEFT_ARGS="h3"\n# first\n'
    path.write_text(path.read_text() + "# second\n")
    stored.restore()
    assert path.read_text() == 'WEFT_ARGS="h2"\n# first\n# second\n'
