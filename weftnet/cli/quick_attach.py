"""The quick version of ``weft attach``, for a node that answers on its usual socket.

It takes ``--netns``, ``--pid`` and addresses such as ``net:default``. For a fixed address
:mod:`cli.commands.attach` also compares the routes of this host, which needs slow imports.
"""

from __future__ import annotations

import json
import os
import re
import socket
from typing import Any, Final

from weftnet.base.errors import WeftError
from weftnet.cli.quick import HTTP_OK, ask, complain

#: The folder of the namespaces that ``ip netns`` has named.
NAMED: Final = "/var/run/netns"
_IDENT: Final = re.compile("[a-zA-Z0-9][a-zA-Z0-9_.-]{0,199}")
_SUBNET: Final = re.compile(r"net:(default|[0-9./]+)")


def attach(words: list[str]) -> int | None:
    """Attach a container and return the exit code; None if :mod:`cli.main` has to do it."""
    if (found := _parse(words)) is None:
        return None
    container, body = found
    try:
        if "netns" not in body and "pid" not in body:
            container, where = _locate(container)
            body |= where
        answer = _post(f"/attach/{container}", body, container)
        if answer is None:
            return None
        if answer[0] != HTTP_OK:
            _refuse(*answer, f"/attach/{container}")
    except WeftError as err:
        return complain(err)
    print(" ".join(cidr.partition("/")[0] for cidr in json.loads(answer[1])["Requested"]))
    return 0


def _parse(words: list[str]) -> tuple[str, dict[str, Any]] | None:
    """Return the container and the body of the request; None for anything unusual."""
    body: dict[str, Any] = {}
    left = list(words)
    while left and left[0].startswith("--"):
        option, equals, value = left.pop(0).partition("=")
        if not equals and left:
            value = left.pop(0)
        if body or not value:
            return None
        if option == "--netns":
            from pathlib import Path

            body["netns"] = str(Path(value).absolute())
        elif option == "--pid" and value.isdecimal():
            body["pid"] = int(value)
        else:
            return None
    if not left or not _IDENT.fullmatch(left[-1]) or not all(map(_SUBNET.fullmatch, left[:-1])):
        return None
    return left[-1], {**body, "addresses": left[:-1]}


def _locate(name: str) -> tuple[str, dict[str, Any]]:
    """Return the id of a container and the part of the request that says where it is."""
    path = f"{NAMED}/{name}"
    if os.access(path, os.F_OK):
        return name, {"netns": path}
    from weftnet.containers.runtimes.names import find

    found = find(name)
    return found.ident, {"netns": found.netns, "label": found.label}


def _post(path: str, body: dict[str, Any], container: str) -> tuple[int, bytes] | None:
    """Send a request that may wait without limit, and print what it waits for."""

    def overdue(node: socket.socket) -> None:
        from weftnet.cli.patience import telling
        from weftnet.control.options.common import DEFAULT_HTTP_ADDR

        node.settimeout(None)
        with telling(DEFAULT_HTTP_ADDR, container):
            node.recv(1, socket.MSG_PEEK)

    content = json.dumps(body)
    head = (
        f"POST {path} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(content)}\r\n\r\n"
    )
    return ask(head + content, overdue)


def _refuse(status: int, content: bytes, path: str) -> None:
    """Raise the error that the whole command line has for this answer."""
    from weftnet.base.http_request import Answer
    from weftnet.cli.client import check

    check(Answer(status, content, path))
