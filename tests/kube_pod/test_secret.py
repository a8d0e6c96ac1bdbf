"""Tests of how control reads passwords from the directory of the mounted Secret."""

from __future__ import annotations

import os
import tempfile
import time
from pathlib import Path

import pytest

from weftnet.base.errors import ConfigError
from weftnet.control.password import take_password
from weftnet.kube_pod.secret import password_variables
from weftnet.kube_pod.stored_settings import GRACE_S, StoredSettings

NEW, OLD = "weave-passwd", "weave-passwd-old"


def mounted(directory: Path, keys: dict[str, bytes]) -> dict[str, str]:
    """Lay a Secret out as a kubelet does; return the pod's environment."""
    version = Path(tempfile.mkdtemp(prefix="..", dir=directory))
    for key, value in keys.items():
        (version / key).write_bytes(value)
    (directory / "..data_tmp").symlink_to(version.name)
    (directory / "..data_tmp").replace(directory / "..data")
    for path in directory.glob("[!.]*"):
        path.unlink()
    for key in keys:
        (directory / key).symlink_to(f"..data/{key}")
    return {"WEAVE_PASSWORD_DIR": str(directory)}


@pytest.mark.parametrize(
    ("keys", "variable", "expected"),
    [
        ({}, "", (None, None)),
        ({NEW: b"short\xff\n", "note": b""}, "", (b"short\xff\n", None)),
        ({NEW: b"new", OLD: b"old"}, "", (b"new", b"old")),
        ({NEW: b"same", OLD: b"same"}, "", (b"same", None)),
        ({NEW: b"new", OLD: b""}, "", (b"new", None)),
        ({NEW: b"new", OLD: b"old"}, "given", (b"given", b"old")),
        ({"password": b"given"}, "given", (b"given", None)),
    ],
)
def test_passwords_count_byte_for_byte(
    tmp_path: Path, keys: dict[str, bytes], variable: str, expected: tuple[bytes | None, ...]
) -> None:
    environ = mounted(tmp_path, keys) | {"WEAVE_PASSWORD": variable}
    environ |= password_variables(environ)
    StoredSettings(environ, tmp_path / "..copy")
    found = take_password(None, environ)
    assert (found.value, found.old) == expected
    assert list(environ) == ["WEAVE_PASSWORD_DIR"], "programs that control starts get no password"


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"password": b"hunter2"}, "no key weave-passwd, only password, so traffic would not be"),
        ({OLD: b"hunter2"}, "only weave-passwd-old"),
        ({NEW: b""}, "an empty key"),
        ({NEW: b"hunter2\0"}, "binary"),
    ],
)
def test_a_secret_without_a_password_is_refused(
    tmp_path: Path, keys: dict[str, bytes], message: str
) -> None:
    with pytest.raises(ConfigError, match=message) as caught:
        password_variables(mounted(tmp_path, keys))
    assert "hunter2" not in str(caught.value)


def test_a_missing_volume_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="WEAVE_PASSWORD_DIR: cannot read"):
        password_variables({"WEAVE_PASSWORD_DIR": str(tmp_path / "none")})


class ContainerWithSecret:
    """A container that starts with these keys in its Secret."""

    def __init__(self, directory: Path, keys: dict[str, bytes]) -> None:
        self._directory, self.copy = directory, directory / "..copy"
        self._environ = mounted(directory, keys)
        self.restart()

    def restart(self) -> tuple[bytes | None, bytes | None]:
        """Start control, as the spare would too; return its passwords."""
        self._environ |= password_variables(self._environ)
        environ = dict(self._environ)
        self.stored = StoredSettings(environ, self.copy)
        self._password = take_password(None, environ)
        return self._password.value, self._password.old

    def sees(self, keys: dict[str, bytes], at_s: float = 0) -> tuple[bytes | None, bytes | None]:
        mounted(self._directory, keys)
        self._password = self.stored.check(time.monotonic() + at_s) or self._password
        return self._password.value, self._password.old


def test_a_replaced_password_is_accepted_until_all_kubelets_have_the_new_one(
    tmp_path: Path,
) -> None:
    pod = ContainerWithSecret(tmp_path, {NEW: b"first"})
    assert pod.sees({NEW: b"second"}) == pod.restart() == (b"second", b"first")
    assert pod.sees({NEW: b"first"}) == (b"first", b"second"), "a rollback"
    assert pod.sees({NEW: b"first"}, GRACE_S) == pod.restart() == (b"first", None)
    both = {NEW: b"third", OLD: b"first"}
    assert pod.sees(both) == pod.sees({NEW: b"third"}) == (b"third", b"first")
    assert pod.sees(both, GRACE_S) == (b"third", b"first")
    assert pod.sees({NEW: b"third"}, GRACE_S) == (b"third", None)
    assert not pod.stored.warnings
    assert b"third" not in pod.copy.read_bytes()
    assert ContainerWithSecret(tmp_path, {NEW: b"other"}).restart() == (b"other", None), (
        "the next pod"
    )


@pytest.mark.parametrize("keys", [{}, {NEW: b""}, {OLD: b"first"}, {NEW: b"\0"}], ids=str)
def test_a_broken_secret_leaves_the_last_password(tmp_path: Path, keys: dict[str, bytes]) -> None:
    pod = ContainerWithSecret(tmp_path, {NEW: b"first"})
    pod.sees({NEW: b"second"})
    assert pod.sees(keys, GRACE_S) == pod.restart() == (b"second", None)
    assert [each.code for each in pod.stored.warnings] == ["secret-not-applied"]
    pod.sees({NEW: b"second"})
    assert not pod.stored.warnings


def test_a_long_standby_revives_no_password(tmp_path: Path) -> None:
    pod = ContainerWithSecret(tmp_path, {NEW: b"first"})
    mounted(tmp_path, {NEW: b"second"})
    os.utime(tmp_path, (0, time.time() - GRACE_S - 1))
    assert pod.restart() == (b"second", None)


def test_a_first_password_waits_for_the_next_pod(tmp_path: Path) -> None:
    pod = ContainerWithSecret(tmp_path, {})
    assert not pod.stored.warnings
    assert pod.sees({NEW: b"first"}) == pod.restart() == (None, None)
    assert "will not connect to this one" in pod.stored.warnings[0].text


def test_changed_variables_are_named_unless_the_pod_overrides_them(tmp_path: Path) -> None:
    started = dict.fromkeys(("SAME", "CHANGED", "REMOVED", "OVERRIDDEN"), "1")
    environ = started | {f"AT_START_{name}": value for name, value in started.items()}
    environ |= {"OVERRIDDEN": "3", "OWN": "3", "WEFT_SETTINGS_DIR": str(tmp_path)}
    mounted(tmp_path, dict.fromkeys(started, b"1"))
    stored = StoredSettings(environ, tmp_path / "..copy")
    assert not stored.warnings
    later = dict.fromkeys(("CHANGED", "ADDED", "OVERRIDDEN", "OWN", ".secret"), b"2")
    mounted(tmp_path, later | {"SAME": b"1"})
    stored.check(0)
    assert [each.text.partition(": ")[2] for each in stored.warnings] == ["ADDED, CHANGED, REMOVED"]
