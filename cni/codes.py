"""This module defines CNI's error codes and the JSON form of an error.

A plugin that fails prints one JSON object on standard output and exits with a non-zero status.
The object names the CNI version of the configuration.

Ref: docs/protocol/cni.md#errors.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final

import msgspec

from weftnet.base.errors import CniError

EXIT_FAILED: Final = 1


class CniCode(IntEnum):
    """An error code. The specification defines the codes below 100; the others are Weftnet's."""

    INCOMPATIBLE_VERSION = 1
    UNSUPPORTED_FIELD = 2
    UNKNOWN_CONTAINER = 3
    BAD_ENVIRONMENT = 4
    IO_FAILURE = 5
    UNDECODABLE = 6
    INVALID_CONFIG = 7
    INVALID_NETNS = 8
    TRY_AGAIN = 11
    UNAVAILABLE = 50
    LIMITED = 51
    GENERAL = 100
    INTERFACE_EXISTS = 101
    BRIDGE_MISSING = 102
    POOL_EXHAUSTED = 103
    ADDRESS_IN_USE = 104
    INTERNAL = 999


def invalid(message: str, details: str = "") -> CniError:
    """Return the error for a network configuration with an invalid value."""
    return CniError(CniCode.INVALID_CONFIG, message, details)


def unsupported(key: str, value: object, remedy: str) -> CniError:
    """Return the error for a setting that this plugin does not support; it names key and value."""
    shown = msgspec.json.encode(value).decode()
    return CniError(CniCode.UNSUPPORTED_FIELD, f"unsupported field {key}: {shown}", remedy)


def error_object(error: CniError, cni_version: str) -> dict[str, Any]:
    """Return the JSON object of an error."""
    shape: dict[str, Any] = {
        "cniVersion": cni_version,
        "code": int(error.code),
        "msg": error.message,
    }
    if error.details:
        shape["details"] = error.details
    return shape
