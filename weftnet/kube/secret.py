"""The Secret weave-passwd, which a pod has as a directory with a file for each key.

A directory shows what a reference to one key cannot: a Secret that exists but lacks that key. The
files are read once, when the container starts, since the kubelet changes them under a running pod.
Their bytes count unchanged, as in the variable by which Weave Net gets the same Secret.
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
_KEY: Final = "weave-passwd"
_OLD_KEY: Final = "weave-passwd-old"
_SECRET: Final = "the Secret weave-passwd"
#: Linux starts no program with a variable of 128 KiB or more.
_LEN_MAX: Final = 100_000


def password_variables(environ: Mapping[str, str], *, has_file: bool = False) -> dict[str, str]:
    """Return the variables that pass the Secret's passwords on to control.

    A password in WEAVE_PASSWORD, or in a file (``has_file``), counts before that of the Secret.

    Raises:
        ConfigError: the Secret has keys but no usable password, or cannot be read.
    """
    if not (place := environ.get(DIRECTORY_VARIABLE, "")):
        return {}
    directory, found = Path(place), {}
    try:
        # the names with two dots are the kubelet's own
        keys = sorted(path.name for path in directory.iterdir() if not path.name.startswith(".."))
        if keys and not (has_file or environ.get(VARIABLE)):
            found[VARIABLE] = _read(directory / _KEY) if _KEY in keys else ""
        if _OLD_KEY in keys:
            found[OLD_VARIABLE] = _read(directory / _OLD_KEY)
    except OSError as err:
        raise ConfigError(
            f"{DIRECTORY_VARIABLE}: cannot read {err.filename}: {err.strerror}; mount {_SECRET} at "
            f"{directory}"
        ) from err
    if found.get(VARIABLE) == "":
        fault = f"an empty key {_KEY}" if _KEY in keys else f"no key {_KEY}, only {', '.join(keys)}"
        raise ConfigError(
            f"{_SECRET} has {fault}, so traffic would not be encrypted; put the password under the "
            f"key {_KEY}, or delete the Secret and set WEFT_NO_PASSWORD=1 to run unencrypted"
        )
    return found


def _read(path: Path) -> str:
    value = path.read_bytes()
    if b"\0" in value or len(value) > _LEN_MAX:
        raise ConfigError(f"the key {path.name} of {_SECRET} is binary or too long; give it a text")
    return os.fsdecode(value)
