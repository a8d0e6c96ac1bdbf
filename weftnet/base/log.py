"""Logging for a node's processes. Each record is a constant message plus fields, on standard error.

``log.info("connection established", extra=kv(peer=name, pmtu_bytes=1500))`` prints

    2026-03-01T12:00:00.123Z INFO  mesh.node connection established peer=... pmtu_bytes=1500

or the same as one JSON object per line. Repeats of one message are rate-limited and counted: the
next line with that message has the field ``suppressed=n``. Never pass secrets as fields, because
nothing filters them out.

The formatters append a peer's nickname to its name, as in ``name(nick)``, even in the middle of a
text. In JSON, the field ``peer`` keeps the bare name, and the field ``nick`` has the nickname.
"""

from __future__ import annotations

import json
import logging
import re
import sys
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, TextIO

from weftnet.base.names import NICKNAME_LEN_MAX
from weftnet.base.text import printable

LEVELS: Final = ("debug", "info", "warning", "error")
FORMATS: Final = ("kv", "json")
#: Libraries whose debug records contain every message that they send or receive.
_VERBOSE_LIBRARIES: Final = ("pyroute2", "asyncio", "httpcore2")

_FIELDS: Final = "weft_fields"
#: Fields that hold MAC addresses. They get no nickname, although the MAC address of a bridge may
#: equal the name of its peer.
_MAC_FIELDS: Final = ("mac", "src", "dst")
_BARE_NAME: Final = re.compile(r"(?<![\w:])[0-9a-f]{2}(?::[0-9a-f]{2}){5}(?![\w(]|:\w)")
_DEPARTED_MAX: Final = 1024


class Nicknames:
    """The nicknames of peers, by the octets of their names.

    The nicknames of departed peers are kept for a while, because the last log lines about a peer
    are written after its removal.
    """

    def __init__(self) -> None:
        self._known: dict[bytes, str] = {}

    def update(self, current: Mapping[bytes, str]) -> None:
        """Record the nicknames of all current peers."""
        if len(self._known) > len(current) + _DEPARTED_MAX:
            self._known = {}
        self._known.update(each for each in current.items() if each[1])

    def of(self, name: str) -> str:
        """Return the nickname of the peer ``name``, or "" if it is unknown.

        The peer chose its nickname, so characters that could break up a log line are replaced.
        """
        if not _BARE_NAME.fullmatch(name):
            return ""
        nick = self._known.get(bytes.fromhex(name.replace(":", "")), "")[:NICKNAME_LEN_MAX]
        if printable(nick) != nick:
            nick = "".join(char if char.isprintable() else "_" for char in nick)
        return re.sub(r'[ "=()]', "_", nick)

    def add_to(self, text: str) -> str:
        """Return the text with the nickname appended to each known peer name that has none yet."""
        return _BARE_NAME.sub(self._with_nickname, text)

    def _with_nickname(self, found: re.Match[str]) -> str:
        nick = self.of(found[0])
        return f"{found[0]}({nick})" if nick else found[0]


#: The nicknames that this process's log formatters use.
NICKNAMES: Final = Nicknames()


def kv(**fields: object) -> dict[str, Any]:
    """Make the ``extra=`` of a log call from its fields. None values are left out."""
    return {_FIELDS: {key: value for key, value in fields.items() if value is not None}}


def _fields_of(record: logging.LogRecord) -> dict[str, object]:
    fields: dict[str, object] = dict(getattr(record, _FIELDS, {}))
    suppressed = getattr(record, "weft_suppressed", 0)
    if suppressed:
        fields["suppressed"] = suppressed
    return fields


def _timestamp(record: logging.LogRecord) -> str:
    whole = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
    return f"{whole}.{int(record.msecs):03d}Z"


def _origin(record: logging.LogRecord) -> str:
    """Return ``package.module`` of the logger, without the subpackages between the two."""
    package, *inside = record.name.removeprefix("weftnet.").split(".")
    return ".".join((package, *inside[-1:]))


def _text(key: str, value: object) -> str:
    text = ",".join(map(str, value)) if isinstance(value, list) else str(value)
    return text if key in _MAC_FIELDS else NICKNAMES.add_to(text)


def _quoted(text: str) -> str:
    if text and text.isprintable() and not any(char in ' "=' for char in text):
        return text
    return json.dumps(text)


class KeyValueFormatter(logging.Formatter):
    """A formatter with one line per record: time, level, logger, message, ``key=value`` pairs."""

    def format(self, record: logging.LogRecord) -> str:
        """Format the record as one line; a traceback, if any, follows on its own lines."""
        message = NICKNAMES.add_to(record.getMessage())
        parts = [_timestamp(record), f"{record.levelname:<7}", _origin(record), message]
        parts += [
            f"{key}={_quoted(_text(key, value))}" for key, value in _fields_of(record).items()
        ]
        line = " ".join(parts)
        if record.exc_info:
            line += "\n" + self.formatException(record.exc_info)
        return line


class JsonFormatter(logging.Formatter):
    """A formatter with one JSON object per record: ``time level logger message`` and the fields."""

    def format(self, record: logging.LogRecord) -> str:
        """Format the record as one line of JSON."""
        entry: dict[str, object] = {
            "time": _timestamp(record),
            "level": record.levelname,
            "logger": _origin(record),
            "message": NICKNAMES.add_to(record.getMessage()),
        }
        for key, value in _fields_of(record).items():
            if key == "peer" and (nick := NICKNAMES.of(str(value))):
                entry |= {key: str(value), "nick": nick}
            else:
                entry[key] = value if isinstance(value, (bool, int, float)) else _text(key, value)
        if record.exc_info:
            entry["traceback"] = self.formatException(record.exc_info)
        return json.dumps(entry, ensure_ascii=False)


#: The ``extra=`` that exempts a record from the rate limit, for callers with a limit of their own.
UNLIMITED: Final = {"weft_unlimited": True}


class RateLimiter(logging.Filter):
    """A filter that passes ``burst`` records per ``interval_s`` for each logger, level and message.

    The filter counts the records that it suppresses, and adds the count to the next record that it
    passes. Its memory is bounded by the number of distinct constant messages in the program.
    """

    def __init__(
        self, burst: int = 10, interval_s: float = 10.0, clock: Callable[[], float] = time.monotonic
    ) -> None:
        super().__init__()
        self._burst = burst
        self._interval_s = interval_s
        self._clock = clock
        self._windows: dict[tuple[str, int, str], list[float]] = {}  # start_s, passed, suppressed

    def filter(self, record: logging.LogRecord) -> bool:
        """Return True if the record may be written."""
        if getattr(record, "weft_unlimited", False):
            return True
        now = self._clock()
        key = (record.name, record.levelno, str(record.msg))
        window = self._windows.setdefault(key, [now, 0, 0])
        if now - window[0] >= self._interval_s:
            window[0], window[1] = now, 0
        if window[1] >= self._burst:
            window[2] += 1
            return False
        window[1] += 1
        if window[2]:
            record.weft_suppressed = int(window[2])
            window[2] = 0
        return True


def setup(level: str = "info", style: str = "kv", stream: TextIO | None = None) -> None:
    """Send all loggers' records to ``stream`` (default: standard error) and nowhere else.

    Raises:
        ValueError: the level or the style is unknown.
    """
    if level not in LEVELS:
        raise ValueError(f"{level!r} is not one of {', '.join(LEVELS)}")
    if style not in FORMATS:
        raise ValueError(f"{style!r} is not one of {', '.join(FORMATS)}")
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.setFormatter(KeyValueFormatter() if style == "kv" else JsonFormatter())
    handler.addFilter(RateLimiter())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    for name in _VERBOSE_LIBRARIES:
        logging.getLogger(name).setLevel(max(root.level, logging.INFO))
