"""Tests of the sources of the network password, and that no output shows the password."""

from __future__ import annotations

import base64
import os
import random
from dataclasses import replace
from pathlib import Path

import pytest

from weftnet.base.errors import ConfigError, StartRefusedError
from weftnet.control.password import (
    NO_PASSWORD,
    Password,
    check_password,
    find_password,
    is_guessable,
    take_password,
)
from weftnet.options.node import ControlOptions
from weftnet.state.password_record import PasswordRecord


def _file(directory: Path, content: bytes, mode: int = 0o600) -> Path:
    path = directory / "password"
    path.write_bytes(content)
    path.chmod(mode)
    return path


@pytest.mark.parametrize("end", [b"", b"\n", b"\r\n", b"\n\n", b"\r\n\r\n", b"\n \t\n\n"])
@pytest.mark.parametrize("start", [b"", b"\n", b" \r\n"])
def test_a_file_holds_one_line(tmp_path: Path, start: bytes, end: bytes) -> None:
    path = _file(tmp_path, start + b"correct horse battery" + end)
    assert find_password(path, {"WEAVE_PASSWORD": "another"}).value == b"correct horse battery"


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (b"", "is empty"),
        (b"\n", "is empty"),
        (b"short\n", "shorter than 8 bytes"),
        (b"two lines\nof text\n", "not one line"),
        (b"two lines\n\nof text\n", "not one line"),
        (b"two lines" + b"\n" * 9000 + b"of text", "longer than 4096"),
        (b"a zero\0byte", "not one line"),
        (b"x" * 5000, "longer than 4096"),
    ],
)
def test_what_a_file_may_not_hold(tmp_path: Path, content: bytes, says: str) -> None:
    with pytest.raises(ConfigError, match=r"--password-file: .*" + says) as caught:
        find_password(_file(tmp_path, content), {})
    assert "short\n" not in str(caught.value)
    assert "two lines" not in str(caught.value)


def test_a_byte_order_mark_is_no_part_of_it(tmp_path: Path) -> None:
    path = _file(tmp_path, "correct horse battery\r\n".encode("utf-8-sig"))
    password = find_password(path, {})
    assert password.value == b"correct horse battery"
    assert not password.warnings
    longest = b"\xef\xbb\xbf" + b"x" * 4096 + b"\r\n"
    assert find_password(_file(tmp_path, longest), {}).value == b"x" * 4096


@pytest.mark.parametrize("value", ["пароль 合言葉".encode(), "Zürich, Genève".encode("latin-1")])
@pytest.mark.parametrize("start", [b"", b"\xef\xbb\xbf"])
def test_other_scripts_keep_their_bytes(tmp_path: Path, start: bytes, value: bytes) -> None:
    assert find_password(_file(tmp_path, start + value + b"\r\n"), {}).value == value


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_utf_16_is_refused(tmp_path: Path, encoding: str) -> None:
    with pytest.raises(ConfigError, match=r"^--password-file: .* not one line of text; .* UTF-8"):
        find_password(_file(tmp_path, "correct horse battery".encode(encoding)), {})


def test_a_file_that_is_not_there(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"--password-file: cannot read .*No such file"):
        find_password(tmp_path / "none", {})


def test_a_file_that_others_can_read_is_warned_of(tmp_path: Path) -> None:
    password = find_password(_file(tmp_path, b"correct horse battery", 0o644), {})
    assert password.value == b"correct horse battery"
    assert "chmod 600" in str(password.warnings[0])


def test_the_variable_counts_as_it_is() -> None:
    password = find_password(None, {"WEAVE_PASSWORD": "weave", "CREDENTIALS_DIRECTORY": "/none"})
    assert password.value == b"weave"
    assert "shorter than 20" in str(password.warnings[0])
    assert find_password(None, {"WEAVE_PASSWORD": " spaces stay \n"}).value == b" spaces stay \n"
    assert find_password(None, {"WEAVE_PASSWORD": "\ufeffmark"}).value == b"\xef\xbb\xbfmark"


@pytest.mark.parametrize(
    ("value", "says"),
    [
        (b"correct horse battery\n", "ends with a newline"),
        (b"correct horse battery ", "ends with white space"),
        (b"\tcorrect horse battery", "begins with white space"),
        (b"correct horse battery", None),
    ],
)
def test_invisible_characters_are_warned_of(tmp_path: Path, value: bytes, says: str | None) -> None:
    password = find_password(None, {"WEAVE_PASSWORD": os.fsdecode(value)})
    assert password.value == value
    assert [says in str(text) for text in password.warnings if says] == [True] * (says is not None)
    assert bool(password.warnings) == (says is not None)
    if says is not None and "newline" not in says:
        (text,) = find_password(_file(tmp_path, value + b"\n"), {}).warnings
        assert says in str(text)


def test_the_old_password_needs_a_new_one(tmp_path: Path) -> None:
    old = _file(tmp_path, b"correct horse battery\n")
    password = take_password(None, {"WEAVE_PASSWORD": "battery staple"}, old)
    assert (password.value, password.old) == (b"battery staple", b"correct horse battery")
    with pytest.raises(ConfigError, match="there is no new password"):
        take_password(None, {}, old)


def test_an_old_password_that_is_useless_or_gone_is_only_a_warning(tmp_path: Path) -> None:
    new = _file(tmp_path, b"correct horse battery\n")
    for old, reason in ((new, "the same password"), (tmp_path / "gone", "No such file")):
        password = take_password(new, {}, old)
        assert (password.value, password.old) == (b"correct horse battery", None)
        assert reason in password.warnings[-1].text


def test_the_credential_comes_last(tmp_path: Path) -> None:
    (tmp_path / "weave-password").write_text("from systemd\n")
    environ = {"CREDENTIALS_DIRECTORY": str(tmp_path)}
    assert find_password(None, environ).value == b"from systemd"
    assert find_password(None, {**environ, "WEAVE_PASSWORD": "variable"}).value == b"variable"
    (tmp_path / "weave-password").write_text("")
    with pytest.raises(ConfigError, match=r"credential weave-password: .*is empty"):
        find_password(None, environ)


def test_without_one_there_is_a_warning() -> None:
    for environ in ({}, {"WEAVE_PASSWORD": ""}, {"CREDENTIALS_DIRECTORY": "/none"}):
        password = find_password(None, environ)
        assert password.value is None
        assert password.warnings == (NO_PASSWORD,)


def test_repr_hides_the_password() -> None:
    assert "variable" not in repr(find_password(None, {"WEAVE_PASSWORD": "variable"}))


def test_children_do_not_inherit_it(tmp_path: Path) -> None:
    environ = {"WEAVE_PASSWORD": "variable", "PATH": "/bin"}
    assert take_password(None, environ).value == b"variable"
    assert environ == {"PATH": "/bin"}
    environ = {"WEAVE_PASSWORD": "variable"}
    with pytest.raises(ConfigError):
        take_password(tmp_path / "none", environ)
    assert environ == {}


@pytest.mark.parametrize(
    "value",
    [
        "p4ssw0rd",
        "k7Qz0vLw2NcX9bTe5Ry",
        "k7Qz0vLw2NcX9b" * 2,
        "a" * 40 + "!",
        "letmeinletmeinletmein1",
        "abcdefghijklmnopqrstuvwxyz0123456789",
        "qwertyuiopasdfghjklzxcvbnm",
        "choose a long random password",
        "one password for all hosts",
        "Correct-Horse-Battery-Staple1",
        "$(openssl rand -base64 32)",
    ],
)
def test_a_guessable_password_is_warned_of(tmp_path: Path, value: str) -> None:
    path = _file(tmp_path, value.encode()).rename(tmp_path / "weave-password")
    strong = {"WEAVE_PASSWORD": "k7Qz0vLw2NcX9bTe5Ry1"}
    for found in (
        take_password(path, {}),
        take_password(None, {"WEAVE_PASSWORD": value}),
        take_password(None, {"CREDENTIALS_DIRECTORY": str(tmp_path)}),
        take_password(None, strong | {"WEAVE_PASSWORD_OLD": value}),
        take_password(None, strong, path),
    ):
        assert [each.code for each in found.warnings] == ["weak-password"]
        assert value not in repr(found)


def test_generated_passwords_are_not_guessable() -> None:
    source = random.Random(1)
    for _ in range(1000):
        assert not is_guessable(base64.b64encode(source.randbytes(15)))
        assert not is_guessable(source.randbytes(16).hex().encode())


def test_encryption_ends_only_on_request(tmp_path: Path) -> None:
    options = ControlOptions(log_level="info", nickname="h1", db_prefix=f"{tmp_path}/weft-")
    none, some = find_password(None, {"WEAVE_PASSWORD": ""}), Password(b"any")
    check_password(options, none)
    PasswordRecord(options.db_prefix).save(True)
    check_password(options, some)
    check_password(replace(options, no_password=True), none)
    for refused, password, says in (
        (options, none, "or --no-password"),
        (replace(options, kubernetes=True), none, "WEFT_NO_PASSWORD=1"),
        (replace(options, no_password=True), some, "also has a password"),
        (replace(options, static=tmp_path), none, "has had a password"),
    ):
        with pytest.raises(StartRefusedError, match=says):
            check_password(refused, password)
