"""Tests of parsing ``weft.env`` files as people write them.

tests/systemd gives the same files to the real systemd.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import typer

from tests.options.env_files import AWKWARD, PLAIN, TYPED, WORDS
from weftnet.base.errors import StartRefusedError
from weftnet.cli.launch.stored import correct_service
from weftnet.cli.main import app
from weftnet.options.env_file import EnvFile
from weftnet.options.settings import LAUNCHED_WITH, Settings


def read(text: str | bytes) -> EnvFile:
    return EnvFile(text if isinstance(text, bytes) else text.encode(), "weft.env")


@pytest.mark.parametrize("content", [*PLAIN, *TYPED])
def test_spellings(content: bytes) -> None:
    file = read(content)
    assert file.arguments == WORDS
    assert bool(file.misread()) == (content in TYPED)
    assert read(file.with_arguments(AWKWARD)).arguments == AWKWARD


@pytest.mark.parametrize("start", [b"", b"\xef\xbb\xbf", b"# Z\xfcrich, in Latin-1\r\n"])
def test_other_scripts(start: bytes) -> None:
    file = read(start + "WEFT_ARGS=--nickname=東京\r\nWEAVE_PASSWORD=пароль\r\n".encode())
    assert file.variables == {"WEFT_ARGS": "--nickname=東京", "WEAVE_PASSWORD": "пароль"}


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("WEFT_ARGS=hush".encode("utf-16"), "save it as UTF-8"),
        ("WEFT_ARGS=hush".encode("utf-16-le"), "save it as UTF-8"),
        (b"A=1\0\nWEFT_ARGS=hush", "NUL"),
        (b"WEFT_ARGS=hush\nOTHER=\xe9", "line 2: this is not UTF-8"),
        ("WEFT_ARGS=\u201chush --no-dns\u201d", "typographic"),
        ("WEFT_ARGS=hush \u2013no-dns", "typographic"),
        ("WEFT_ARGS=hush\xa0--no-dns", "typographic"),
        ("WEAVE_PASSWORD=\u2018hush\u2019", "typographic"),
        ('WEFT_ARGS="h2\nWEAVE_PASSWORD=hush\n', "line 1: a quote is not closed"),
        ('\r\nWEAVE_PASSWORD="hush\n', "line 2: a quote is not closed"),
        ('A="1\nWEAVE_PASSWORD="hush"\n', "WEAVE_PASSWORD is inside the value"),
        ("WEAVE_DEBUG=1 WEAVE_PASSWORD=hush", "WEAVE_PASSWORD is inside the value"),
        ("WEAVE_DEBUG=1\\\nWEAVE_PASSWORD=hush", "WEAVE_PASSWORD is inside the value"),
        ("WEAVE_PASSWORD=hush # ours", "part of the password"),
        ("WEAVE_PASSWORD='hush' #ours", "part of the password"),
        ("WEAVE_PASSWORD=$(cat hush)", "not expanded"),
        ('WEFT_ARGS=hush\nWEFT_ARGS="$WEFT_ARGS --no-dns"', "not expanded"),
        ("WEFT_ARGS=--password=hush\nWEFT_ARGS=h2", "line 1 has no effect"),
        ("WEAVE_PASSWORD=hush\nWEAVE_PASSWORD=", "line 1 has no effect"),
        ("WEFT_ARG=hush", "did you mean WEFT_ARGS"),
        ('weft_args=hush\nWEFT_ARGS=""', "did you mean WEFT_ARGS"),
        ("export WEAVE_OPTS=hush", "did you mean WEFT_ARGS"),
        ("WEFT_PASSWORD=hush", "did you mean WEAVE_PASSWORD"),
        ("WEAVE_PASSWORD_FILE=/hush", "add --password-file"),
        ("WEAVE_PASSWORD: hush", "NAME=VALUE"),
        ('WEFT_ARGS="--nickname=a" --password=hush', "words follow the closing quote"),
        ("WEFT_ARGS+=hush", "NAME=VALUE"),
        ("set WEFT_ARGS=hush", "NAME=VALUE"),
        ("Environment=WEAVE_PASSWORD=hush", "inside the value"),
        ("WEFT_ARGS=h2\n  --password=hush", "line 2: these options are outside"),
        ('WEFT_ARGS="-- h2 --password hush"', "counts as a peer"),
        ('WEFT_ARGS="hush\n# --no-dns\n"', "comment inside"),
        ("# ours \\\nWEFT_ARGS=hush", "line 1: the comment ends with a backslash"),
    ],
)
def test_a_mistake_is_named_without_its_value(content: str | bytes, cause: str) -> None:
    with pytest.raises(StartRefusedError, match=f"^weft.env.*{cause}") as caught:
        read(content)
    assert "hush" not in str(caught.value)


@pytest.mark.parametrize(
    ("content", "warning"),
    [
        ("WEFT_ARGS=hush\nWEFT_ARGS=h2", "line 1 has no effect"),
        ("WEFT_ARGS_OLD=hush\nWEFT_ARGS=h2", "does not read WEFT_ARGS_OLD"),
        ("WEAVE_MUT=1400", "did you mean WEAVE_MTU"),
        ("IPALLOC_RANGE=10.40.0.0/16", "add --ipalloc-range"),
        ("export PATH=$PATH:/hush", "systemd does not read"),
        ("export WEAVE_PASSWORD=hush", "into the journal"),
        ("hush", "no effect"),
        ("WEAVE_PASSWORD=hush #1", "part of the password"),
    ],
)
def test_a_file_that_worked_gets_only_a_warning(content: str, warning: str) -> None:
    (found,) = read(content).warnings
    assert warning in found
    assert "hush" not in found


def test_a_quoted_hash_begins_no_comment() -> None:
    assert read("WEFT_ARGS=--nickname 'rack #1' h2").arguments == ["--nickname", "rack #1", "h2"]


def test_other_lines_stay() -> None:
    file = read(b'# caf\xe9\r\nexport WEFT_ARGS="a \\\n b" # why\nOTHER=1')
    assert file.with_arguments(["c"]) == b'# caf\xe9\r\n# why\nWEFT_ARGS="c"\nOTHER=1'
    assert file.with_arguments(None) == b"# caf\xe9\r\n# why\nOTHER=1"
    assert read(read("OTHER=1\\").with_arguments(["c"])).arguments == ["c"]


def test_only_what_systemd_misreads_is_corrected(tmp_path: Path) -> None:
    path = tmp_path / "weft.env"
    path.write_text("WEFT_ARGS=h2 # why\nexport WEAVE_PASSWORD=hush\nWEAVE_MTU=1400\n")
    environ = {"WEFT_ARGS": "h2 # why", "WEAVE_MTU": "of a drop-in"}
    assert correct_service(["router"], path, environ) == ["router"]
    assert "WEAVE_PASSWORD" not in environ
    words = ["launch", "h2", "#", "why", "--no-dns"]
    assert correct_service(words, path, environ) == ["launch", "h2", "--no-dns"]
    launched = Settings.from_environ({LAUNCHED_WITH: environ.pop(LAUNCHED_WITH)})
    assert (launched.path, set(launched.values)) == (
        str(path),
        {"peers", "WEAVE_PASSWORD", "WEAVE_MTU"},
    )
    assert environ == {"WEFT_ARGS": "h2", "WEAVE_MTU": "of a drop-in", "WEAVE_PASSWORD": "hush"}


def test_the_variables_of_all_options_are_known() -> None:
    options = typer.main.get_command(app).commands["launch"].params
    names = {each.envvar for each in options if each.envvar} | {"WEAVE_DEBUG", "WEAVE_NO_FASTDP"}
    assert not EnvFile("".join(f"{name}=1\n" for name in names).encode(), "weft.env").warnings
