"""Quick versions of frequent commands, without the imports of all others.

These are ``weft version``, and ``weft status``, ``weft ps`` and ``weft attach`` for a node that
answers on its usual socket. Everything else goes to :mod:`cli.main`. So does a command that fails
here, since its second try there succeeds or gives the reason. The name of an unknown command is
refused here. ``weft kube-spare`` starts here to save memory, and ``kube-node`` waits for it here.

The imports are few on purpose: those of the whole command line take three times as long.
"""

from __future__ import annotations

import json
import os
import re
import select
import socket
import sys
from collections.abc import Callable
from typing import Any, Final

from weftnet.cli.terminal import is_terminal, marked, table

SOCKET: Final = "/run/weave/weave.sock"
PARTS: Final = ("targets", "connections", "peers", "ipam", "dns")
#: All commands that ``weft --help`` shows; a test compares both.
COMMANDS: Final = (
    *("attach", "attach-bridge", "audit", "bridge-type", "connect", "control", "demo", "detach"),
    *("dns-add", "dns-args", "dns-lookup", "dns-remove"),
    *("doctor", "drain", "expose", "forget", "hand-back", "help", "hide", "kube-init", "kube-node"),
    *("kube-spare", "launch"),
    *("policy", "prime", "ps", "report", "reset", "rmpeer", "router", "setup-cni", "status"),
    *("stop", "ui", "version"),
)
#: Further commands that old scripts may use; see :mod:`cli.compat`.
HIDDEN: Final = (
    *("config", "docker-bridge-ip", "env"),
    *("launch-plugin", "launch-proxy", "launch-router", "restart", "run", "setup", "start"),
    *("stop-plugin", "stop-proxy", "stop-router"),
)
EXIT_USAGE: Final = 1
EXPOSE_ID: Final = "weave:expose"
_ID_SHOWN_LEN: Final = 12
#: An id as runtimes create them, in contrast to a name chosen by a user.
MADE_ID: Final = re.compile("[0-9a-f]{12,}")
HTTP_OK: Final = 200
#: Time without an answer after which a command says what it waits for.
QUIET_S: Final = 1.0
_TIMEOUT_S: Final = 10.0
_RECEIVE_LEN: Final = 1 << 16


def run(words: list[str]) -> int | None:
    """Run a frequent command and return its exit code; None if :mod:`cli.main` has to run it."""
    if not words or not words[0].isascii() or sys.stdout is None:
        return None
    if not words[0].startswith("-") and words[0] not in (*COMMANDS, *HIDDEN):
        from weftnet.cli.suggestions import no_such_command

        print(no_such_command(words[0], COMMANDS), file=sys.stderr)
        return EXIT_USAGE
    if words[0] == "attach":
        from weftnet.cli.quick_attach import attach

        return attach(words[1:])
    if words == ["kube-spare"] or words[0] == "kube-node":
        from weftnet.cli.launch import spare

        if words[0] == "kube-spare":
            return spare.main()
        spare.give_head_start()
    shown = _version(words) or _status(words) or _attached(words)
    if shown is None:
        return None
    try:
        sys.stdout.write(shown)
        sys.stdout.flush()
    except (OSError, ValueError):  # a full disk or a closed pipe, which cli.main reports
        return None
    return 0


def _version(words: list[str]) -> str | None:
    if words != ["version"]:
        return None
    from weftnet.base.version import described

    return f"weft {described()}\n"


def _status(words: list[str]) -> str | None:
    if words[0] != "status" or len(words) > 2 or any(word not in PARTS for word in words[1:]):
        return None
    answer = _get("/".join(("", *words)))
    return None if answer is None else framed(answer, "".join(words[1:]))


def _attached(words: list[str]) -> str | None:
    if words != ["ps"] or (answer := _get("/attach")) is None:
        return None
    return listed(rows_of(json.loads(answer)))


def framed(text: str, part: str) -> str:
    """Return a status page as ``weft status`` prints it: the whole status between empty lines."""
    return marked(text if part else f"\n{text}\n")


def rows_of(attached: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the attachments in the node's answer, with the host's own first."""
    own = [{"Container": EXPOSE_ID, **attached["Expose"]}] if attached["Expose"]["Mac"] else []
    return own + list(attached["Attachments"])


def listed(rows: list[dict[str, Any]]) -> str:
    """Return the attachments as ``weft ps`` prints them: a line for each, on terminals a table."""
    if not is_terminal():
        return "".join(
            f"{_shown(row)} {' '.join((row['Mac'], *row['Addresses']))}\n" for row in rows
        )
    cells = [
        (_shown(row), row.get("Label", ""), row["Mac"], " ".join(row["Addresses"])) for row in rows
    ]
    return table(("CONTAINER", "NAME", "MAC", "ADDRESSES"), cells)


def _shown(row: dict[str, Any]) -> str:
    ident = str(row["Container"])
    return ident[:_ID_SHOWN_LEN] if MADE_ID.fullmatch(ident) else ident


def complain(err: Exception) -> int:
    """Print an error as ``weft`` does, in one line; return its exit code."""
    line = " ".join(str(err).split())
    if getattr(err, "denied", False) and os.geteuid() != 0:
        line += f" ({_with_sudo(sys.argv[1:])})"
    print(f"weft: {line}", file=sys.stderr)
    return int(getattr(err, "exit_code", EXIT_USAGE))


def _with_sudo(words: list[str]) -> str:
    """Return the command to repeat; without its arguments if one may be a password."""
    import shlex

    if any("password" in word or not word.isprintable() for word in words):
        return "repeat it with sudo"
    return shlex.join(["sudo", "weft", *words])


def _get(path: str) -> str | None:
    """Return the answer of the node on its usual socket; None if the request fails."""
    answer = ask(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n", lambda _: None)
    return answer[1].decode("utf-8", "replace") if answer and answer[0] == HTTP_OK else None


def ask(request: str, overdue: Callable[[socket.socket], object]) -> tuple[int, bytes] | None:
    """Send a request to the node on its usual socket; return status and content of the answer.

    ``overdue`` is called with the connection if no answer has begun after a second. Returns None if
    the node cannot be reached there, or its answer is not complete.
    """
    if os.environ.get("WEAVE_HTTP_ADDR"):
        return None
    try:
        with socket.socket(socket.AF_UNIX) as node:
            node.settimeout(_TIMEOUT_S)
            node.connect(SOCKET)
            node.sendall(request.encode())
            if not select.select([node], [], [], QUIET_S)[0]:
                overdue(node)
            answer = b"".join(iter(lambda: node.recv(_RECEIVE_LEN), b""))
    except OSError:
        return None
    head, _, content = answer.partition(b"\r\n\r\n")
    length = re.search(rb"(?i)\r\ncontent-length: *(\d+)", head)
    status = re.match(rb"HTTP/1\.[01] (\d{3})", head)
    if not status or not length or int(length[1]) != len(content):
        return None
    return int(status[1]), content
