"""Reads a token or a key from a file or from standard input."""

from __future__ import annotations

import getpass
import sys
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError

STANDARD_INPUT: Final = "-"
_LEN_MAX: Final = 32 * 1024


def read_secret(source: str | Path, option: str, prompt: str = "") -> str:
    """Return the text of a file, or of standard input if ``source`` is "-".

    On a terminal, the function shows ``prompt``, if there is one, and does not echo the input.

    Raises:
        ConfigError: the text cannot be read, or is empty or too long. The message never quotes it.
    """
    name = "standard input" if str(source) == STANDARD_INPUT else str(source)
    try:
        if str(source) != STANDARD_INPUT:
            with Path(source).open("rb") as file:
                content = file.read(_LEN_MAX + 1)
        elif sys.stdin is None:
            content = b""
        elif prompt and sys.stdin.isatty():
            content = getpass.getpass(prompt).encode()
        else:
            content = sys.stdin.buffer.read(_LEN_MAX + 1)
        if len(content) > _LEN_MAX:
            raise ConfigError(f"{option}: {name} is longer than {_LEN_MAX} bytes")
        text = content.decode("utf-8-sig")
    except EOFError:
        text = ""
    except OSError as err:
        raise ConfigError(f"{option}: cannot read {name}: {err.strerror}") from err
    except UnicodeDecodeError as err:
        raise ConfigError(f"{option}: {name} is not UTF-8 text") from err
    if not text.strip():
        raise ConfigError(f"{option}: {name} is empty")
    return text
