"""This module encodes the requests and responses between the CNI stub and control. Sans-IO.

The stub is the executable that a runtime calls, and control is the node's process that serves the
call. ``cni/stub/weft_cni.c`` shows the layout of the messages. At most one file descriptor comes
with a request: the container's network namespace, opened with O_PATH.

Ref: docs/protocol/cni.md#stub-and-node.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Final

import msgspec

from weftnet.base.errors import RemoteProtocolError

LENGTH_LEN: Final = 4
REQUEST_LEN_MAX: Final = (1 << 20) + 64 + (256 << 10)
_VERSION: Final = 1
_VARIABLES_MAX: Final = 4096
_RESPONSE_HEADER: Final = struct.Struct(">IBI")


class CniRequest(msgspec.Struct, frozen=True):
    """One call of a plugin.

    ``personality`` is the name by which the runtime called the stub, ``config`` the bytes of the
    standard input.
    """

    personality: str
    variables: Mapping[str, str]
    config: bytes


class CniResponse(msgspec.Struct, frozen=True):
    """The output that the stub has to print, and its exit status (0 to 255)."""

    status: int
    stdout: bytes = b""
    stderr: bytes = b""


def request_length(header: bytes) -> int:
    """Return the number of bytes that follow the 4-byte length.

    Raises:
        RemoteProtocolError: the length is too large or too small for a request.
    """
    length = int.from_bytes(header[:LENGTH_LEN], "big")
    if not 3 <= length <= REQUEST_LEN_MAX:
        raise RemoteProtocolError(f"CNI request of {length} bytes")
    return length


def decode_request(body: bytes) -> CniRequest:
    """Decode a request without its length prefix; a file of a pending DEL holds the same bytes.

    Raises:
        RemoteProtocolError: the bytes are not a valid request.
    """
    if not body or body[0] != _VERSION:
        raise RemoteProtocolError("CNI request of an unknown version")
    end = body.find(b"\0\0", 1)
    if end < 0:
        raise RemoteProtocolError("CNI request whose variables do not end")
    try:
        personality, *pairs = body[1:end].decode().split("\0")
    except UnicodeDecodeError as err:
        raise RemoteProtocolError("CNI request is not in UTF-8") from err
    if len(pairs) > _VARIABLES_MAX:
        raise RemoteProtocolError("CNI request with too many variables")
    variables = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals:
            raise RemoteProtocolError("CNI request with a variable that has no value")
        variables[name] = value
    return CniRequest(personality, variables, body[end + 2 :])


def encode_request(request: CniRequest) -> bytes:
    """Encode a request without its length prefix, as the stub writes it into a file."""
    words = [request.personality, *(f"{key}={value}" for key, value in request.variables.items())]
    return bytes([_VERSION]) + "\0".join(words).encode() + b"\0\0" + request.config


def encode_response(response: CniResponse) -> bytes:
    """Encode a response with its length prefix."""
    length = _RESPONSE_HEADER.size - LENGTH_LEN + len(response.stderr) + len(response.stdout)
    header = _RESPONSE_HEADER.pack(length, response.status, len(response.stderr))
    return header + response.stderr + response.stdout
