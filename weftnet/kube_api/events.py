"""This module sends Kubernetes Events about a Node or a pod, which ``kubectl describe`` shows.

Events are rate-limited, and the same text is sent at most once an hour. An event that cannot be
sent is dropped: the log and ``weft status`` have the same information.
"""

from __future__ import annotations

import logging
from datetime import UTC, datetime, timedelta
from typing import Final
from urllib.parse import quote

import anyio

from weftnet.base.log import kv
from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import ApiError, is_outage

log = logging.getLogger(__name__)

REPEAT_S: Final = 3600.0
#: Maximum number of events within ``REPEAT_S``.
_EVENTS_MAX: Final = 32
_POD_EVENTS_MAX: Final = 1024
#: Time limit for sending an event about a pod. It is short, because the pod's start waits for it.
_POD_TIMEOUT_S: Final = 2.0
_MESSAGE_LEN_MAX: Final = 1000


class _Events:
    """A sender of events from the Node called ``node``, at most ``limit`` per hour."""

    def __init__(self, api: Api, node: str, limit: int) -> None:
        self._api = api
        self._node = node
        self._limit = limit
        #: The object's UID and the message → time at which it was sent.
        self._sent: dict[tuple[str, str], float] = {}

    async def _send(self, about: dict[str, str], reason: str, message: str, warning: bool) -> bool:
        """Send an event; return False if an outage has prevented that."""
        now, key = anyio.current_time(), (about["uid"], message)
        self._sent = {each: at for each, at in self._sent.items() if now - at < REPEAT_S}
        if key in self._sent or len(self._sent) >= self._limit:
            return True
        self._sent[key] = now
        # events about objects without a namespace, such as Nodes, belong to "default"
        namespace = about.get("namespace", "default")
        sent_at = timestamp()
        event = {
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"generateName": f"{about['name']}.", "namespace": namespace},
            "involvedObject": {"apiVersion": "v1", **about},
            "type": "Warning" if warning else "Normal",
            "reason": reason,
            "message": message[:_MESSAGE_LEN_MAX],
            "source": {"component": "weft", "host": self._node},
            "firstTimestamp": sent_at,
            "lastTimestamp": sent_at,
            "count": 1,
        }
        try:
            path = f"/api/v1/namespaces/{quote(namespace, safe='')}/events"
            await self._api.request("POST", path, body=event)
        except ApiError as err:
            log.debug("event not sent", extra=kv(reason=reason, err=err))
            if is_outage(err.status):
                self._sent.pop(key, None)
                return False
        return True


class NodeEvents(_Events):
    """A sender of events about the Node called ``node``."""

    def __init__(self, api: Api, node: str) -> None:
        super().__init__(api, node, _EVENTS_MAX)

    async def record(self, reason: str, message: str, uid: str, *, warning: bool = False) -> bool:
        """Send an event, unless the same message was sent within the last hour.

        ``reason`` is a single word, and ``uid`` is the Node's UID. Return False if an outage of the
        API server prevented the event.
        """
        about = {"kind": "Node", "name": self._node, "uid": uid}
        return await self._send(about, reason, message, warning)


class PodEvents(_Events):
    """A sender of events about the pods of the Node called ``node``."""

    def __init__(self, api: Api, node: str) -> None:
        super().__init__(api, node, _POD_EVENTS_MAX)

    async def warn(self, namespace: str, name: str, uid: str, reason: str, message: str) -> None:
        """Send a warning, unless this pod got the same message within the last hour."""
        about = {"kind": "Pod", "namespace": namespace, "name": name, "uid": uid}
        with anyio.move_on_after(_POD_TIMEOUT_S):
            await self._send(about, reason, message, warning=True)


def timestamp(before_s: float = 0.0) -> str:
    """Return the current time, or an earlier one, in the API's format."""
    return (datetime.now(UTC) - timedelta(seconds=before_s)).strftime("%Y-%m-%dT%H:%M:%SZ")
