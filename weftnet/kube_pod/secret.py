"""This module reads the network's password from the Secret weave-passwd.

The pod mounts the Secret as a directory with a file for each key. Unlike a reference to one key, a
directory lets us notice a Secret that exists but lacks that key. The password's bytes are used
unchanged, as Weave Net uses them from its variable.

Whether the node encrypts is decided when the container starts.
:mod:`weftnet.kube_pod.stored_settings` follows later changes of the password.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.control.password import OLD_VARIABLE, VARIABLE
from weftnet.options.variables import PASSWORD_DIR

DIRECTORY_VARIABLE: Final = PASSWORD_DIR.pod
#: This variable is set if the node follows changes of the Secret. It holds the key that encrypts
#: the file in which control keeps the passwords across its own restarts. The key is lost when the
#: container ends.
COPY_KEY_VARIABLE: Final = "WEFT_SECRET_COPY_KEY"
_KEY: Final = "weave-passwd"
_OLD_KEY: Final = "weave-passwd-old"
_SECRET: Final = "the Secret weave-passwd"
#: Linux starts no program with a variable of 128 KiB or more.
_LEN_MAX: Final = 100_000


def password_variables(environ: Mapping[str, str], *, has_file: bool = False) -> dict[str, str]:
    """Return the variables that pass the Secret's passwords on to control.

    A password in WEAVE_PASSWORD, or in a file (``has_file``), takes precedence over the Secret.

    Raises:
        ConfigError: the Secret has keys but no usable password, or cannot be read.
    """
    # A node that the sidecar (weftnet.kube_pod.spare) starts has already inherited these variables.
    if not (directory := environ.get(DIRECTORY_VARIABLE, "")) or COPY_KEY_VARIABLE in environ:
        return {}
    if has_file or environ.get(VARIABLE):
        return read_secret(Path(directory), only_old=True)
    return read_secret(Path(directory)) | {COPY_KEY_VARIABLE: os.urandom(32).hex()}


def read_secret(directory: Path, *, only_old: bool = False) -> dict[str, str]:
    """Return the Secret's passwords by their variables; none if there is no Secret.

    Raises:
        ConfigError: the Secret has keys but no usable password, or cannot be read.
    """
    try:
        keys = read_volume(directory)
    except OSError as err:
        raise ConfigError(
            f"{DIRECTORY_VARIABLE}: cannot read {err.filename}: {err.strerror}; mount {_SECRET} at "
            f"{directory}"
        ) from err
    found = {OLD_VARIABLE: _text(keys, _OLD_KEY)} if _OLD_KEY in keys else {}
    if only_old or not keys:
        return found
    if not keys.get(_KEY):
        fault = f"an empty key {_KEY}" if _KEY in keys else f"no key {_KEY}, only {', '.join(keys)}"
        raise ConfigError(
            f"{_SECRET} has {fault}, so traffic would not be encrypted; put the password under the "
            f"key {_KEY}, or delete the Secret and set WEFT_NO_PASSWORD=1 to run unencrypted"
        )
    return found | {VARIABLE: _text(keys, _KEY)}


def read_volume(directory: Path) -> dict[str, bytes]:
    """Read one version of a mounted Secret or ConfigMap. Raises OSError.

    A kubelet points the link ``..data`` to each new version, and then deletes the previous one.
    """
    link = directory / "..data"
    while True:
        version = link.resolve()
        try:
            paths = sorted((version if link.is_symlink() else directory).iterdir())
            files = (path for path in paths if not (path.name.startswith("..") or path.is_dir()))
            found = {path.name: path.read_bytes() for path in files}
        except FileNotFoundError:
            if link.resolve() == version:
                raise
        else:
            if link.resolve() == version:
                return found


def _text(keys: Mapping[str, bytes], key: str) -> str:
    if b"\0" in keys[key] or len(keys[key]) > _LEN_MAX:
        raise ConfigError(f"the key {key} of {_SECRET} is binary or too long; give it a text")
    return os.fsdecode(keys[key])
