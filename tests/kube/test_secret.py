"""The passwords that control gets from the Secret's directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from weftnet.base.errors import ConfigError
from weftnet.control.password import take_password
from weftnet.kube.secret import password_variables

NEW, OLD = "weave-passwd", "weave-passwd-old"


def mounted(directory: Path, keys: dict[str, bytes]) -> dict[str, str]:
    """Lay a Secret out as a kubelet does; return the pod's environment."""
    (directory / "..2026").mkdir()
    (directory / "..data").symlink_to("..2026")
    for key, value in keys.items():
        (directory / "..data" / key).write_bytes(value)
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
