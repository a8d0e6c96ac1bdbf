"""Tests of parsing ``weft.env`` files as people write them.

tests/systemd gives the same files to the real systemd.
"""

from __future__ import annotations

import pytest
import typer

from tests.options.env_files import AWKWARD, PLAIN, TYPED, WORDS
from weftnet.base.errors import StartRefusedError
from weftnet.cli.main import app
from weftnet.options.env_file import EnvFile


def read(text: str | bytes) -> EnvFile:
    return EnvFile(text if isinstance(text, bytes) else text.encode(), "weft.env")


@pytest.mark.parametrize("content", [*PLAIN, *TYPED])
def test_spellings(content: bytes) -> None:
    file = read(content)
    assert file.arguments == WORDS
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
        ('WEFT_ARGS="h2\nWEAVE_PASSWORD=hush\n', "line 1: a quote is not closed"),
        ('\r\nWEAVE_PASSWORD="hush\n', "line 2: a quote is not closed"),
        ('A="1\nWEAVE_PASSWORD="hush"\n', "WEAVE_PASSWORD is inside the value"),
        ("WEAVE_DEBUG=1 WEAVE_PASSWORD=hush", "WEAVE_PASSWORD is inside the value"),
        ("WEAVE_DEBUG=1\\\nWEAVE_PASSWORD=hush", "WEAVE_PASSWORD is inside the value"),
        ("WEAVE_PASSWORD=hush # ours", "part of the password"),
        ("WEAVE_PASSWORD='hush' #ours", "part of the password"),
        ("WEAVE_PASSWORD=$(cat hush)", "not expanded"),
        ('WEFT_ARGS=hush\nWEFT_ARGS="$WEFT_ARGS --no-dns"', "not expanded"),
        ("WEAVE_PASSWORD: hush", "NAME=VALUE"),
        ('WEFT_ARGS="--nickname=a" --password=hush', "text follows the closing quote"),
        ('WEFT_ARGS="--nickname=hush"#ours', "text follows the closing quote"),
        ("WEFT_ARGS+=hush", "NAME=VALUE"),
        ("set WEFT_ARGS=hush", "NAME=VALUE"),
        ("Environment=WEAVE_PASSWORD=hush", "inside the value"),
        ("WEFT_ARGS=h2\n  --password=hush", "line 2: .* options belong in WEFT_ARGS"),
        ('WEFT_ARGS="-- h2 --password hush"', "counts as a peer"),
        ('WEFT_ARGS="hush\n# --no-dns\n"', "comment inside"),
    ],
)
def test_a_mistake_is_named_without_its_value(content: str | bytes, cause: str) -> None:
    with pytest.raises(StartRefusedError, match=f"^weft.env.*{cause}") as caught:
        read(content)
    assert "hush" not in str(caught.value)


@pytest.mark.parametrize(
    ("content", "warning"),
    [
        ("WEFT_ARGS=hush\nWEFT_ARGS=h2", "line 2: WEFT_ARGS is set again"),
        ("WEAVE_PASSWORD=hush\nWEAVE_PASSWORD=", "line 2: WEAVE_PASSWORD is set again"),
        ("weft_args=hush", "does not read weft_args"),
        ("WEFTNET_PASSWORD=hush", "does not read WEFTNET_PASSWORD"),
        ("DAEMON_OPTS=hush --no-dns", "does not read DAEMON_OPTS"),
        ("IPALLOC_RANGE=10.40.0.0/16", "add --ipalloc-range"),
        ("export PATH=$PATH:/hush", "no effect"),
        ("hush", "no effect"),
        ("WEAVE_PASSWORD=hush #1", "part of the password"),
    ],
)
def test_a_line_without_effect_gets_a_warning(content: str, warning: str) -> None:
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


def test_a_comment_continues_unless_a_variable_of_ours_follows() -> None:
    file = read("#WEFT_ARGS=h3 \\\n --no-dns\n# ours \\\nWEFT_ARGS=h2")
    assert (file.variables, file.warnings) == ({"WEFT_ARGS": "h2"}, [])


def test_the_variables_of_other_programs_are_passed_on_unless_exported() -> None:
    assert read("HTTP_PROXY=$a\nexport PATH=$PATH:/opt").variables == {"HTTP_PROXY": "$a"}


def test_the_variables_of_all_options_are_known() -> None:
    options = typer.main.get_command(app).commands["launch"].params
    names = {each.envvar for each in options if each.envvar} | {"WEAVE_DEBUG", "WEAVE_NO_FASTDP"}
    assert not EnvFile("".join(f"{name}=1\n" for name in names).encode(), "weft.env").warnings
