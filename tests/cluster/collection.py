"""A collection of objects in the fake API server, which serves paged lists and watches."""

from __future__ import annotations

import asyncio
import copy
import gzip
import json
import math
import re
import time
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse

Object = dict[str, Any]
_POLL_S = 0.005


_REQUIREMENT = re.compile(r"(!?)([^,=! ]+)(?:=([^,]*)| (in|notin) \(([^)]*)\))?(?:,|$)")


def _has_labels(selector: str, labels: dict[str, str]) -> bool:
    for each in _REQUIREMENT.finditer(selector):
        negated, key, value, operator, values = each.groups()
        given = values if operator else value
        found = key in labels if given is None else labels.get(key) in given.split(",")
        if found == bool(negated or operator == "notin"):
            return False
    return True


def _field(part: Object, key: str) -> str | None:
    return part["podIPs"][0]["ip"] if key == "podIP" and part.get("podIPs") else part.get(key)


def listed(request: Request, meta: Object, items: list[Object]) -> Response:
    """Respond with a list, which is compressed at kube-apiserver's level if it is long."""
    body = msgspec.json.encode({"metadata": meta, "items": items})
    if len(body) < 32 << 10 or "gzip" not in request.headers.get("accept-encoding", ""):
        return Response(body)
    return Response(gzip.compress(body, 1), headers={"Content-Encoding": "gzip"})


def too_large(request: Request, revision: int) -> Response | None:
    """Refuse a list that is not to be older than a version which the server has not reached."""
    if int(request.query_params.get("resourceVersion") or 0) <= revision:
        return None
    status = {"kind": "Status", "code": 504, "message": "Timeout: Too large resource version"}
    return JSONResponse(status, 504)


class Collection:
    """The objects by their keys; any thread may call the methods that do no I/O."""

    def __init__(self, revision: int = 100) -> None:
        self.objects: dict[str, Object] = {}
        self.revision = revision
        self.changes: list[tuple[int, str, Object, Object | None]] = []
        self.generation = 0
        self.bookmarks_s = 1.0
        #: While true, watches hold their changes back.
        self.lags = False
        #: While true, lists get no response.
        self.is_slow = False
        #: Watches from before this version get 410, and with ``refuses`` all get that status.
        self.oldest = 0
        self.refuses = 0
        #: The queries of all lists and watches.
        self.queries: list[dict[str, str]] = []

    def put(self, shape: Object) -> None:
        """Add an object, or replace one."""
        meta = shape["metadata"]
        key = "/".join(filter(None, (meta.get("namespace"), meta["name"])))
        self._change("MODIFIED" if key in self.objects else "ADDED", key, copy.deepcopy(shape))

    def preload(self, shapes: Iterable[Object]) -> None:
        """Add many objects of namespaces at once, before any client has listed them."""
        named = ((each["metadata"], each) for each in shapes)
        self.objects = self.objects | {f"{m['namespace']}/{m['name']}": each for m, each in named}

    def remove(self, key: str) -> None:
        """Delete an object."""
        self._change("DELETED", key, self.objects[key])
        del self.objects[key]

    def compact(self) -> None:
        """Forget the changes so far, and end the watches."""
        self.revision += 1
        self.oldest = self.revision
        self.generation += 1

    def restore(self, objects: dict[str, Object], revision: int) -> None:
        """Go back to an earlier state, as after a restore of etcd, and end the watches."""
        self.objects, self.revision, self.changes, self.oldest = objects, revision, [], 0
        self.generation += 1

    def _change(self, kind: str, key: str, shape: Object) -> None:
        shape["metadata"]["resourceVersion"] = str(self.revision + 1)
        before, self.objects = self.objects.get(key), self.objects | {key: shape}
        self.changes.append((self.revision + 1, kind, shape, before))
        self.revision += 1

    def serve(self, request: Request) -> Response:
        """Serve a list or a watch, with a label selector and one field's value."""
        query = request.query_params
        field, _, value = query.get("fieldSelector", "").partition("=")
        label, namespace = query.get("labelSelector"), request.path_params.get("namespace")

        def selects(shape: Object) -> bool:
            part, _, key = field.partition(".")
            meta = shape["metadata"]
            return (
                (not field or _field(shape.get(part, {}), key) == value)
                and (not label or _has_labels(label, meta.get("labels") or {}))
                and namespace in (None, meta.get("namespace"))
            )

        self.queries.append(dict(query))
        if query.get("watch") == "true":
            if code := self.refuses or 410 * (int(query["resourceVersion"]) < self.oldest):
                return JSONResponse({"kind": "Status", "code": code, "message": "refused"}, code)
            end = time.monotonic() + float(query.get("timeoutSeconds", math.inf))
            stream = self._stream(int(query["resourceVersion"]), self.generation, selects, end)
            return StreamingResponse(stream, media_type="application/json")
        if (refusal := too_large(request, self.revision)) is not None:
            return refusal
        # read first, so that a watch repeats what another thread changes meanwhile
        offset, _, version = query.get("continue", f"0@{self.revision}").partition("@")
        first = int(offset)
        found = list(self.objects.values())
        if field or label or namespace:
            found = list(filter(selects, found))
        last = first + int(query.get("limit") or len(found) or 1)
        token = f"{last}@{version}" if last < len(found) else ""
        meta = {"resourceVersion": version, "continue": token}
        return listed(request, meta, found[first:last])

    async def _stream(
        self, since: int, generation: int, selects: Callable[[Object], bool], end: float
    ) -> AsyncIterator[bytes]:
        """Yield the events, with a bookmark before the ``end``, once ``since`` is reached."""
        marked_at = now = time.monotonic()
        while generation == self.generation and now < end:
            at = len(self.changes)
            while at and self.changes[at - 1][0] > since:
                at -= 1
            for revision, kind, shape, before in [] if self.lags else self.changes[at:]:
                since = revision
                if selects(shape):
                    yield json.dumps({"type": kind, "object": shape}).encode() + b"\n"
                elif before is not None and selects(before):
                    yield json.dumps({"type": "DELETED", "object": shape}).encode() + b"\n"
            is_due = (now := time.monotonic()) - marked_at > self.bookmarks_s or now >= end
            if is_due and since <= self.revision:
                marked_at = now
                mark = {"metadata": {"resourceVersion": str(since)}}
                yield json.dumps({"type": "BOOKMARK", "object": mark}).encode() + b"\n"
            await asyncio.sleep(_POLL_S)
