"""Kubernetes events about a node, which ``kubectl describe node`` and ``kubectl get events`` show.

Events are rate-limited, and the same text is sent at most once an hour. An event that cannot be
sent is dropped: the log and ``weft status`` have the same information.
"""

from __future__ import annotations

import logging
from datetime import UTC, datetime
from typing import Any, Final

import anyio

from weftnet.base.log import kv
from weftnet.cluster.api import Api
from weftnet.cluster.errors import ApiError

log = logging.getLogger(__name__)

REPEAT_S: Final = 3600.0
#: Maximum number of events within ``REPEAT_S``.
_EVENTS_MAX: Final = 32
_MESSAGE_LEN_MAX: Final = 1000
#: Events about objects without a namespace, such as Nodes, belong here.
_PATH: Final = "/api/v1/namespaces/default/events"


class NodeEvents:
    """A sender of events about the Node called ``node``."""

    def __init__(self, api: Api, node: str) -> None:
        self._api = api
        self._node = node
        #: Message → time at which it was sent.
        self._sent: dict[str, float] = {}

    async def record(self, reason: str, message: str, uid: str, *, warning: bool = False) -> None:
        """Send an event, unless the same message was sent within the last hour.

        ``reason`` is a single word, ``uid`` that of the Node.
        """
        now = anyio.current_time()
        self._sent = {text: at for text, at in self._sent.items() if now - at < REPEAT_S}
        if message in self._sent or len(self._sent) >= _EVENTS_MAX:
            return
        self._sent[message] = now
        try:
            await self._api.request("POST", _PATH, body=self._event(reason, message, uid, warning))
        except ApiError as err:
            log.debug("event not sent", extra=kv(reason=reason, err=err))
            if not err.status:  # the server is unreachable: allow a retry
                del self._sent[message]

    def _event(self, reason: str, message: str, uid: str, warning: bool) -> dict[str, Any]:
        now = timestamp()
        return {
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"generateName": f"{self._node}.", "namespace": "default"},
            "involvedObject": {"apiVersion": "v1", "kind": "Node", "name": self._node, "uid": uid},
            "type": "Warning" if warning else "Normal",
            "reason": reason,
            "message": message[:_MESSAGE_LEN_MAX],
            "source": {"component": "weft", "host": self._node},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        }


def timestamp() -> str:
    """Return the current time in the API's format."""
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
