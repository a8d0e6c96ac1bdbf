"""This module defines the errors of the Kubernetes API client, and classifies HTTP statuses."""

from __future__ import annotations

from typing import Final

import msgspec

from weftnet.base.errors import WeftError

#: The first and the longest back-off after a failed request.
BACKOFF_S: Final = (0.5, 30.0)
NOT_FOUND: Final = 404
CONFLICT: Final = 409
_THROTTLED: Final = 429
_SERVER_ERROR: Final = 500
#: The exceptions that decoding malformed JSON can raise.
MALFORMED: Final = (msgspec.DecodeError, RecursionError, UnicodeDecodeError)
#: The statuses by which the server refuses the pod's account.
DENIED: Final = (401, 403)
_RETRY_AFTER_MAX_S: Final = 120.0
_REMEDIES: Final = {
    401: "it does not accept the token; if the service accounts' key was replaced, restart the "
    "DaemonSet weave-net, whose new pods get new tokens; if etcd was restored, restart the kubelet",
    403: "apply the manifest's ClusterRole and Roles again",
}


class ApiError(WeftError):
    """A request to the API server that failed or was rejected.

    ``status`` is the HTTP status, 0 without a response. ``retry_after_s`` is the server's
    Retry-After, capped at two minutes.
    """

    def __init__(self, reason: str, status: int = 0, retry_after_s: float = 0.0) -> None:
        remedy = _REMEDIES.get(status)
        super().__init__(f"{reason}; {remedy}" if remedy else reason)
        self.status = status
        self.retry_after_s = min(retry_after_s, _RETRY_AFTER_MAX_S)


class SilentWatchError(ApiError):
    """A watch on which nothing has arrived for too long."""


def is_outage(status: int) -> bool:
    """Return whether an HTTP status, 0 for no response, says that the server cannot serve now."""
    return status in (0, _THROTTLED) or status >= _SERVER_ERROR


def decode[T](body: bytes, kind: type[T]) -> T:
    """Decode a response of the API server. Raises ApiError."""
    try:
        return msgspec.json.decode(body, type=kind)
    except MALFORMED as err:
        raise ApiError(f"the API server's response cannot be parsed: {err}") from err
